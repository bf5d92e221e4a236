"""`make e2e`: Trimtab's image on a real Kubernetes node, compared with a plain Service. See README.md."""
