"""Finds and reaches Prometheus and the controller through the API server, so that a kubeconfig is enough."""
