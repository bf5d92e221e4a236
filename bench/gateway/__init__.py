"""Benchmarks that compare Trimtab's gateway with plain Envoy and with the client-side balancer."""
