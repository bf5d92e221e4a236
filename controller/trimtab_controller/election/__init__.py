"""Leader election and sharding through a Kubernetes Lease, and the epoch that fences out late writers."""
