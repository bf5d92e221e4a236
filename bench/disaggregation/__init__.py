"""Prefill/decode disaggregation: Trimtab and other routers in front of simulated servers."""
