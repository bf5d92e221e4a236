"""Explanations for the user of what was observed: why metrics are missing, and which pods are misconfigured."""
