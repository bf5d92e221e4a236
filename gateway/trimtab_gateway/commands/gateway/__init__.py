"""`trimtab gateway`, and the adapters that give the gateway the policy files and Kubernetes."""
