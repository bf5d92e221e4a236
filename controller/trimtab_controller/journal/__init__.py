"""The decision journal: what was decided, from which inputs, and with what outcome."""
