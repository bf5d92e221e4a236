"""The queue's limit between two ticks, each second: `redis` reads and writes, `decision` decides; `loop` runs both, and reports.

The rule is that of the ticks, in `controller/trimtab_controller/decide/concurrency/algorithm.py`.
"""
