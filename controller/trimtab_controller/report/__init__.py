"""The controller's observability: metrics, logs, health probes and the dashboard."""
