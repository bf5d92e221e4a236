"""Fixed scenes in virtual time, built on the simulators of the benchmarks."""
