"""Runs stored jobs through the gateway: their order, retries and outages."""
