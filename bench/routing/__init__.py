"""Compare Trimtab's load balancing with other algorithms in virtual time: `python -m bench.routing`."""
