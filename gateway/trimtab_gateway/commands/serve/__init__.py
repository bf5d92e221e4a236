"""`trimtab serve`: the whole gateway in one command. Nothing here may import the Kubernetes client."""
