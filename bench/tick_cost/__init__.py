"""The controller's CPU time and memory for each tick."""
