"""AIMD, as in Netflix's concurrency-limits (AIMDLimit): multiply by 0.9 on a drop or a slow response, else add 1.

The timeout is tuned in its favour, to 1.5 times the latency without queueing. The default of 5 s would never fire.
"""

from __future__ import annotations

from bench.limit.fleet_model import SERVICE_SECONDS, PeriodStats

BACKOFF = 0.9
TIMEOUT = 1.5 * SERVICE_SECONDS
MIN_LIMIT, MAX_LIMIT = 1.0, 1000.0


class Aimd:
    def __init__(self, initial: float, seed: int) -> None:  # noqa: ARG002 - one signature for all
        self.limit = initial

    def update(self, stats: PeriodStats) -> float:
        """Return the limit for the next period."""
        if stats.timed_out or stats.mean_latency > TIMEOUT:
            self.limit = float(int(self.limit * BACKOFF))
        elif 2 * stats.in_flight >= self.limit:
            self.limit += 1.0
        self.limit = min(max(self.limit, MIN_LIMIT), MAX_LIMIT)
        return self.limit
