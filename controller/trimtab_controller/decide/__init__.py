"""Pure decision logic: a snapshot, a policy and the previous state become a plan. No clock, network or client
library.
"""
