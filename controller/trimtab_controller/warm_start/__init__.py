"""Seed a policy's state from Prometheus history, so that a new controller need not relearn it."""
