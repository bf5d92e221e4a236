"""How fast each endpoint works now, from all clients' answers of the last seconds. Pure.

Published weights know an instance's capacity, some scrapes late. An answer knows it now: met by n others, a request takes about (n + 1) service
times of its instance, so seconds ÷ (n + 1 + LEAD) is the work of one place in its line. Clients add theirs up over the heartbeat; where that
differs from what the weight says by more than chance, the endpoint counts as so many times slower (or faster).
"""

from __future__ import annotations

from collections.abc import Iterable
from math import exp, log

QUEUE_OFFSET = 1.0
"""Added to the requests ahead: an idle endpoint is not infinitely better than one with a request, for places work in parallel."""
TAU_SECONDS = 4.0
"""How long an answer counts."""
SHRINKAGE_STANDARD_ERRORS = 1.0
"""So many standard errors are believed by half; smaller differences hardly, larger ones nearly whole."""
MIN_FLEET_SAMPLES = 5.0
"""Fewer answers from the whole fleet say nothing."""
MAX_SLOWDOWN = 5.0
"""The most that one answer, or all of them, can make an endpoint slower, in multiples of what its weight says."""
MIN_SAMPLE_COUNT = 0.02
"""Evidence below this is none."""


class ServiceTimeStats:
    """Recent answers of one endpoint: `served`, their number, and `work`, their seconds per place in line, both fading."""

    __slots__ = ("served", "updated_at", "work")

    def __init__(self) -> None:
        self.served = 0.0
        self.work = 0.0
        self.updated_at = 0.0

    def observe(self, work: float, now: float) -> None:
        """One answer that took so many seconds per place in line."""
        decay = exp((self.updated_at - now) / TAU_SECONDS) if self.served else 0.0
        self.served = self.served * decay + 1.0
        self.work = self.work * decay + work
        self.updated_at = now

    def evidence(self, now: float) -> tuple[float, float]:
        """(served, work) as they count now."""
        if not self.served:
            return 0.0, 0.0
        decay = exp((self.updated_at - now) / TAU_SECONDS)
        return self.served * decay, self.work * decay


def fleet_service_time(rows: Iterable[tuple[float, float, float]]) -> float | None:
    """The fleet's seconds per place in line times weight: what an endpoint of weight 1 would need.

    Args:
        rows: (weight, served, work) of each endpoint.

    Returns:
        None when there is too little to tell.
    """
    weighted_work = served = 0.0
    for weight, count, work in rows:
        served += count
        weighted_work += work * weight
    return weighted_work / served if served >= MIN_FLEET_SAMPLES and weighted_work > 0.0 else None


def slowness(weight: float, served: float, work: float, fleet: float, belief: float = 1.0) -> float:
    """How many times slower an endpoint works than its weight says; 1 without evidence.

    Args:
        weight: published, above 0.
        served: answers that count.
        work: their seconds per place in line, summed.
        fleet: what `fleet_service_time` found.
        belief: how young the counts are that answers met, 0 to 1. With old ones a long line that was not known looks like a slow endpoint, and
            turning from it together makes the next long line, so its square bends the result towards 1.
    """
    if served < MIN_SAMPLE_COUNT or work <= 0.0:
        return 1.0
    log_ratio = log(work * weight / (served * fleet))
    z_squared = log_ratio * log_ratio * served
    max_log_ratio = log(MAX_SLOWDOWN)
    return exp(
        belief
        * belief
        * min(
            max_log_ratio,
            max(
                -max_log_ratio,
                log_ratio * z_squared / (z_squared + SHRINKAGE_STANDARD_ERRORS * SHRINKAGE_STANDARD_ERRORS),
            ),
        )
    )
