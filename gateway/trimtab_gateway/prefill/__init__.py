"""Prefill/decode disaggregation: which requests are split, when, and on which prefill server. It does no I/O."""
