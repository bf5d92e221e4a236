"""Benchmarks of `trimtab replay` on simulated fleets with known ground truth."""
