"""Latency percentiles."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LatencyStats:
    """A request count and its latency percentiles in seconds, which are None if the count is zero."""

    count: int
    p50: float | None
    p95: float | None
    p99: float | None


def percentile(ordered: Sequence[float], quantile: float) -> float | None:
    """Return the nearest-rank percentile (`quantile` from 0 to 1) of sorted values, or None if empty."""
    return ordered[max(0, math.ceil(quantile * len(ordered)) - 1)] if ordered else None


def summarize_latencies(seconds: Iterable[float]) -> LatencyStats:
    """Compute the count, p50, p95 and p99 of the latencies."""
    ordered = sorted(seconds)
    return LatencyStats(len(ordered), *(percentile(ordered, share) for share in (0.50, 0.95, 0.99)))
