"""How many requests may be in flight, fleet-wide: the queue's limit.

`rule` is the one rule. `controller` asks it at the policy's interval; `controller/trimtab_controller/limiter/` each second, from the queue's own counters.
"""
