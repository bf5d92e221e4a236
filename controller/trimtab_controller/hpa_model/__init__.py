"""A model of Kubernetes' HPA controller, for backtests and simulations."""
