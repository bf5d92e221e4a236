"""Estimates of each endpoint's current speed, from all clients' recent responses.

Published weights lag by several scrapes, but responses are immediate. A request that finds n others in flight takes
about n + 1 service times, so latency / (n + 1 + `QUEUE_OFFSET`) is a service time sample. Clients pool their samples
through the heartbeat. An endpoint whose mean differs significantly from what its weight implies is scaled accordingly.
"""

from collections.abc import Iterable
from math import exp, log

QUEUE_OFFSET = 1.0
"""Added to the queue length because servers work in parallel. A larger one favours fast endpoints over idle ones."""
TAU_SECONDS = 4.0
"""Time constant with which samples decay. A longer one is less noisy, but detects a slowdown later."""
SHRINKAGE_STANDARD_ERRORS = 1.0
"""The difference, in standard errors, that counts by half. A higher value needs more evidence to react."""
MIN_FLEET_SAMPLES = 5.0
"""Samples that the whole fleet needs before any endpoint is judged."""
MAX_SLOWDOWN = 5.0
"""The largest correction of an endpoint's weight in either direction, which limits the effect of outliers."""
MIN_SAMPLE_COUNT = 0.02
"""A decayed sample count below this is treated as zero."""


class ServiceTimeStats:
    """One endpoint's exponentially decaying sample count (`served`) and sum of service times (`work`)."""

    __slots__ = ("served", "updated_at", "work")

    def __init__(self) -> None:
        self.served = 0.0
        self.work = 0.0
        self.updated_at = 0.0

    def observe(self, work: float, now: float) -> None:
        """Decay the totals to `now`, and add one service time sample of `work` seconds."""
        decay = exp((self.updated_at - now) / TAU_SECONDS) if self.served else 0.0
        self.served = self.served * decay + 1.0
        self.work = self.work * decay + work
        self.updated_at = now

    def evidence(self, now: float) -> tuple[float, float]:
        """Return (sample count, summed service seconds), decayed to `now`."""
        if not self.served:
            return 0.0, 0.0
        decay = exp((self.updated_at - now) / TAU_SECONDS)
        return self.served * decay, self.work * decay


def fleet_service_time(rows: Iterable[tuple[float, float, float]]) -> float | None:
    """Return the mean service time that an endpoint of weight 1 would have, or None with too few samples.

    Args:
        rows: (weight, sample count, summed service seconds) for each endpoint.
    """
    weighted_work = served = 0.0
    for weight, count, work in rows:
        served += count
        weighted_work += work * weight
    return weighted_work / served if served >= MIN_FLEET_SAMPLES and weighted_work > 0.0 else None


def slowness(weight: float, served: float, work: float, fleet: float, belief: float = 1.0) -> float:
    """Estimate how many times slower an endpoint is than its weight implies, shrunk towards 1 if evidence is weak.

    Args:
        weight: the published weight, above 0.
        served: the decayed sample count.
        work: the summed service seconds of those samples.
        fleet: the result of `fleet_service_time`.
        belief: confidence in the shared counts, 0 to 1. With stale counts an unseen queue looks like a slow endpoint,
            so low confidence also shrinks the result.
    """
    if served < MIN_SAMPLE_COUNT or work <= 0.0:
        return 1.0
    expected_work = served * fleet
    ratio = work * weight / expected_work if expected_work else 0.0
    if not ratio:  # underflow
        return 1.0
    log_ratio = log(ratio)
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
