"""Benchmarks of the client-side balancer: pick latency, traffic shares, leaks, and shared in-flight counts."""
