"""A policy at the pace of its metrics: a rate needs several scrapes, and a sample is as old as they are apart."""

from __future__ import annotations

import math

from trimtab_controller.policy.schema import LoadPolicy

SCRAPES = 4.0
"""What a window holds where the policy's is too short: a rate over two misses every second change."""
LEAST_SCRAPES = 2.5
"""With fewer a window is too short. Three may be a little more than the window, as scrapes jitter and fail."""
FRESH_SCRAPES = 2.5
"""One scrape may be missed, and a store may be late, before a sample is old."""


def paced(policy: LoadPolicy, every: float | None) -> LoadPolicy:
    """The policy with `signals.window` and `signals.freshFor` as long as its scrapes need.

    Args:
        every: seconds between two scrapes of its instances, as seen; None when that is not known.
    """
    signals = policy.spec.signals
    if not every or not math.isfinite(SCRAPES * every):
        return policy
    needed = {}
    if signals.window < LEAST_SCRAPES * every:
        needed["window"] = float(math.ceil(SCRAPES * every))
    if signals.freshFor < FRESH_SCRAPES * every:
        needed["freshFor"] = FRESH_SCRAPES * every
    if not needed:
        return policy
    spec = policy.spec.model_copy(update={"signals": signals.model_copy(update=needed)})
    return policy.model_copy(update={"spec": spec})
