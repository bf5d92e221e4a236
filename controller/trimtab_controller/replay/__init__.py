"""Backtesting: simulation of what a policy would have done on recorded traffic. No I/O."""
