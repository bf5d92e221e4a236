"""Envoy's adaptive_concurrency (gradient controller): g = clamp(1.25 minRTT / rtt, 0.5, 2); L' = L g + sqrt(L g).

minRTT is probed every 60 periods (plus up to 15 % jitter), and after 5 consecutive updates at the minimum limit. During
a probe, the limit is pinned to 3 and excess requests are rejected.
"""

from __future__ import annotations

import random
from math import sqrt

from bench.limit.fleet_model import PeriodStats

MIN_LIMIT, MAX_LIMIT = 3.0, 1000.0
BUFFER = 1.25
PROBE_PERIODS, JITTER = 60, 0.15
MAX_UPDATES_AT_FLOOR = 5


class Envoy:
    def __init__(self, initial: float, seed: int) -> None:
        self.rng = random.Random(seed)
        self.limit = initial
        self.limit_before_probe = initial
        self.min_rtt: float | None = None
        self.periods_to_probe = 0
        self.updates_at_floor = 0

    def update(self, stats: PeriodStats) -> float:
        """Return the limit for the next period. `periods_to_probe` is -1 during a probe."""
        if self.periods_to_probe == 0:
            self.limit_before_probe = self.limit
            self.limit = MIN_LIMIT
            self.periods_to_probe = -1
        elif self.periods_to_probe < 0:
            self.min_rtt = stats.mean_latency
            self.limit = max(self.limit_before_probe, MIN_LIMIT)
            self.periods_to_probe = round(PROBE_PERIODS * (1 + self.rng.uniform(0, JITTER)))
            self.updates_at_floor = 0
        elif self.min_rtt is not None:
            self.periods_to_probe -= 1
            gradient = min(max(self.min_rtt * BUFFER / stats.mean_latency, 0.5), 2.0)
            wanted = self.limit * gradient
            self.limit = min(max(wanted + sqrt(wanted), MIN_LIMIT), MAX_LIMIT)
            self.updates_at_floor = self.updates_at_floor + 1 if self.limit <= MIN_LIMIT else 0
            if self.updates_at_floor >= MAX_UPDATES_AT_FLOOR:
                self.periods_to_probe = 0
        return self.limit
