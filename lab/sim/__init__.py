"""The simulated model server that benchmarks and tests share."""
