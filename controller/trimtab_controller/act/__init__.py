"""Apply plans to Redis and Kubernetes. Each write checks the current state first, and fails on its own."""
