"""The state of each engine, and the parsers of what servers report about it."""
