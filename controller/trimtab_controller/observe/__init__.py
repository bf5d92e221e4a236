"""Read-only collection of Prometheus, Kubernetes and Redis state into one Snapshot per tick."""
