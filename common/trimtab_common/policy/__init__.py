"""The policy schema, policy loading and validation, the last known good set, and presets for common servers."""
