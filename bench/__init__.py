"""Benchmarks and comparisons with peers. `python -m bench` lists the scenarios."""
