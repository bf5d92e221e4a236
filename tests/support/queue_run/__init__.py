"""A generated run of the queue: jobs that end in every way, on workers of two releases, while processes are killed.

`jobs` defines job behaviours and permitted outcomes, `worker` and `client` are the processes, and `run` starts and
kills them. `judge` checks their records for violations, without relying on the queue's own counters.
"""
