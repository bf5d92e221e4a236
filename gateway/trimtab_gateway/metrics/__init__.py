"""The picker's Prometheus metrics."""
