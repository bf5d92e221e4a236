"""The concurrency limit of the request queue.

`algorithm` is the rule. `controller` applies it on each tick, and the `limiter` package applies it every second.
"""
