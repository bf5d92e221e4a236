"""Routing weights: proportional to capacity, and reduced for instances that have a backlog or are ejected."""
