"""Stores jobs and their bodies in Redis and on disk."""
