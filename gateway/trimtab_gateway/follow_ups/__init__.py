"""Sends a follow-up to the server that has its state. State is a constraint, whereas a cache is a preference."""
