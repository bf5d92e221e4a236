"""Test infrastructure for the demo, tests and benchmarks: real servers on loopback, with fault injection."""
