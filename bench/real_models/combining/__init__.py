"""Servers that accept lists get single inputs, with and without `serve --combine`."""
