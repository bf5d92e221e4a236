"""The Kubernetes client: calls, watches and credentials, and models of the objects that Trimtab reads."""
