"""Erlang's C formula: how many slots keep the wait in a common queue short enough."""

from math import ceil, exp, sqrt

RECURSION_DEVIATIONS = 8.0
"""Erlang's recursion forgets its start, so it begins this many standard deviations below the load."""
WAIT_FACTOR = 0.65
"""Erlang assumes exponential durations, and a model's vary less. This is Allen and Cunneen's (1 + CV^2) / 2, for a
coefficient of variation of 0.55. Lower saves replicas, and leaves more of the waits to the rule for a backlog.
"""


def late_share(slots: int, busy_slots: float, slack: float) -> float:
    """Return the share of the requests that wait for longer than `slack` request durations."""
    if slots <= busy_slots:
        return 1.0
    blocked = 1.0
    for slot in range(max(int(busy_slots - RECURSION_DEVIATIONS * sqrt(busy_slots)), 1), slots + 1):
        blocked = busy_slots * blocked / (slot + busy_slots * blocked)
        if not blocked:
            break
    waiting_share = blocked / (1.0 - busy_slots / slots * (1.0 - blocked))
    return waiting_share * exp(-(slots - busy_slots) * slack)


def replicas_for(busy_slots: float, slots_per_replica: float, slack: float, allowed_share: float) -> int:
    """Return the fewest replicas with which at most `allowed_share` of the requests wait for longer than `slack`."""
    replicas = ceil(busy_slots / slots_per_replica)
    while replicas and late_share(int(replicas * slots_per_replica), busy_slots, slack / WAIT_FACTOR) > allowed_share:
        replicas += 1
    return replicas
