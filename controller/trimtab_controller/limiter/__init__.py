"""The per-second limiter, which adjusts adaptive concurrency limits between ticks from the queue's own counters.

It uses the same algorithm as the ticks, in `decide/concurrency/algorithm.py`.
"""
