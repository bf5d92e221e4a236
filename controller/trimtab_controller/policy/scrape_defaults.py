"""Adaptation of a policy's rate window and staleness limit to the measured scrape interval."""

from __future__ import annotations

import math

from trimtab_controller.policy.schema import LoadPolicy

SCRAPES = 4.0
"""The scrapes that a widened rate window covers. Fewer miss changes; more react slowly."""
LEAST_SCRAPES = 2.5
"""A window with fewer scrapes is widened. It is below 3 to allow for jitter in the measured interval."""
FRESH_SCRAPES = 2.5
"""Scrape intervals after which a sample is stale. It tolerates one missed scrape and some ingestion delay."""


def paced(policy: LoadPolicy, every: float | None) -> LoadPolicy:
    """Return the policy with `signals.window` and `signals.freshFor` widened if they are too short for its scrapes.

    Args:
        every: the measured scrape interval; None if it is unknown.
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
