"""The servers of a service: which exist, what the ranking advises about them, their health and their models."""
