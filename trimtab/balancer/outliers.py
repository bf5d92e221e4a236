"""Find endpoints whose responses are suspicious only in comparison with the other endpoints' responses. Pure.

An endpoint that fails fast has no requests in flight and a low latency, so it would win every choice.
"""

from collections.abc import Sequence
from math import sqrt
from statistics import median_high, median_low

from trimtab.balancer.health import FAILURES_MAX, NOISE_SECONDS, SAMPLE_WEIGHT, Endpoint

MIN_REJECTION_RATIO = 0.3
"""The lowest share of 4xx responses that counts against an endpoint. Fewer can come from one bad caller."""
REJECTION_MARGIN = 0.1
REJECTION_DEVIATIONS = 4.0
"""An outlier exceeds the others' ratio by the margin plus this many standard deviations, so chance rarely makes one."""
MIN_COMMON_FAILURES = 0.5
"""Requests fail everywhere while each endpoint's decayed count is this high, as it is six responses after a failure."""
COMMON_FAILURE_FACTOR = 1.5
"""Bad inputs explain this many times the lowest count, plus one. More sends a broken endpoint more requests."""
IMPLAUSIBLE_SPEEDUP = 10.0
"""An endpoint that ends requests this many times sooner than the median endpoint may not be serving them."""
IMPLAUSIBLE_SPEEDUP_OVER_HALF = 50.0
"""The speedup that is implausible relative to the slower half. It is higher, as that half may be the broken one."""

_DEVIATION_SCALE = sqrt(SAMPLE_WEIGHT / (2.0 - SAMPLE_WEIGHT))
"""The standard deviation of an exponentially weighted mean, relative to that of its samples."""


def is_rejection_outlier(endpoint: Endpoint, fleet: Sequence[Endpoint]) -> bool:
    """Return whether an endpoint answers 4xx so much more often than the others that callers cannot be the cause."""
    if endpoint.rejection_ratio < MIN_REJECTION_RATIO:
        return False
    ratios = [other.rejection_ratio for other in fleet if other is not endpoint]
    if not ratios:
        return False
    mean_ratio = sum(ratios) / len(ratios)
    deviation = _DEVIATION_SCALE * sqrt(max(0.0, mean_ratio * (1.0 - mean_ratio)))
    return endpoint.rejection_ratio > mean_ratio + REJECTION_MARGIN + REJECTION_DEVIATIONS * deviation


def failing_by_input(fleet: Sequence[Endpoint]) -> list[Endpoint]:
    """Return the endpoints that fail about as often as the best one, if requests have recently failed on all."""
    if len(fleet) <= 1 or any(endpoint.failed_requests < MIN_COMMON_FAILURES for endpoint in fleet):
        return []
    if all(endpoint.failures >= FAILURES_MAX - 1.0 for endpoint in fleet):
        return list(fleet)  # capped scores no longer spread the bad inputs evenly
    explained = COMMON_FAILURE_FACTOR * min(endpoint.failed_requests for endpoint in fleet) + 1.0
    return [endpoint for endpoint in fleet if endpoint.failed_requests <= explained]


def implausibly_fast(fleet: Sequence[Endpoint]) -> tuple[Endpoint, ...]:
    """Return the endpoints that end their requests far sooner than the rest, without a recognized failure."""
    durations = [endpoint.mean_duration for endpoint in fleet if endpoint.mean_duration is not None]
    if not durations:
        return ()
    slower_half = median_high(durations)
    limit = max(median_low(durations) / IMPLAUSIBLE_SPEEDUP, slower_half / IMPLAUSIBLE_SPEEDUP_OVER_HALF)
    limit = min(limit, slower_half - NOISE_SECONDS)
    fast = [e for e in fleet if e.mean_duration is not None and e.mean_duration < limit and not e.failures]
    if not fast:
        return ()
    # One that has since begun to hang collects requests, and must again be judged by them.
    typical_load = median_high(endpoint.in_flight for endpoint in fleet)
    return tuple(endpoint for endpoint in fast if endpoint.in_flight <= typical_load)
