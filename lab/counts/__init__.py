"""Counts what a request costs the gateway, without measuring time."""
