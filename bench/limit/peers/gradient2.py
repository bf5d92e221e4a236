"""Gradient2, as in Netflix's concurrency-limits (Gradient2Limit): L' = L g + 4, g = clamp(1.5 long / short, 0.5, 1)."""

from __future__ import annotations

from bench.limit.fleet_model import PeriodStats

SMOOTHING = 0.2
QUEUE = 4.0
TOLERANCE = 1.5
LONG_WINDOW, WARMUP = 600, 10
MIN_LIMIT, MAX_LIMIT = 1.0, 1000.0
"""Wider than the default bounds of 20 and 200, which would hide the algorithm's own behaviour."""


class Gradient2:
    def __init__(self, initial: float, seed: int) -> None:  # noqa: ARG002 - one signature for all
        self.limit = initial
        self.long_rtt, self.count = 0.0, 0

    def update(self, stats: PeriodStats) -> float:
        """Return the limit for the next period."""
        short_rtt = stats.mean_latency
        self.count += 1
        if self.count <= WARMUP:
            self.long_rtt += (short_rtt - self.long_rtt) / self.count
        else:
            self.long_rtt += (short_rtt - self.long_rtt) * 2.0 / (LONG_WINDOW + 1)
        if self.long_rtt / short_rtt > 2.0:
            self.long_rtt *= 0.95
        if stats.in_flight < self.limit / 2:
            return self.limit
        gradient = min(max(TOLERANCE * self.long_rtt / short_rtt, 0.5), 1.0)
        wanted = self.limit * gradient + QUEUE
        self.limit = min(max(self.limit * (1.0 - SMOOTHING) + wanted * SMOOTHING, MIN_LIMIT), MAX_LIMIT)
        return self.limit
