"""Adaptation of a policy's rate window and staleness limit to the measured scrape interval."""

import math

from trimtab_common.policy.schema import LoadPolicy

SCRAPES_PER_WINDOW = 4.0
"""The scrapes that a widened rate window covers. Fewer miss changes; more react slowly."""
MIN_SCRAPES_PER_WINDOW = 2.5
"""A window with fewer scrapes is widened. It is below 3 to allow for jitter in the measured interval."""
FRESH_SCRAPES = 2.5
"""Scrape intervals after which a sample is stale. It tolerates one missed scrape and some ingestion delay."""


def adapt_to_scrape_interval(policy: LoadPolicy, scrape_seconds: float | None) -> LoadPolicy:
    """Return the policy with `signals.window` and `signals.freshFor` widened if they are too short for its scrapes.

    Args:
        scrape_seconds: the measured scrape interval; None if it is unknown.
    """
    signals = policy.spec.signals
    if not (scrape_seconds and policy.spec.has_signals) or not math.isfinite(SCRAPES_PER_WINDOW * scrape_seconds):
        return policy
    updates = {}
    if signals.window < MIN_SCRAPES_PER_WINDOW * scrape_seconds:
        updates["window"] = float(math.ceil(SCRAPES_PER_WINDOW * scrape_seconds))
    if signals.freshFor < FRESH_SCRAPES * scrape_seconds:
        updates["freshFor"] = FRESH_SCRAPES * scrape_seconds
    if not updates:
        return policy
    spec = policy.spec.model_copy(update={"signals": signals.model_copy(update=updates)})
    return policy.model_copy(update={"spec": spec})
