"""Reading of a service's past from Prometheus, for backtests and warm starts."""
