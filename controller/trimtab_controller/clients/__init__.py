"""Clients for Kubernetes and Redis, and the shared handling of deadlines, HTTP limits and errors."""
