"""A closed-form model of how a concurrency limit affects a fleet's throughput and latency, per control period.

With n requests in flight, a knee of K slots and a service time s, the throughput is min(n, K) / s. The curve is rounded
at the knee, because servers do not fill evenly, and falls slightly beyond it, because they thrash. Latency is n /
throughput (Little's law). Independent lognormal noise multiplies the service time in each period, so every signal that
a limiter can observe is noisy.

This model does not use `lab/sim`: it has no individual requests or servers. The benchmark sets the knee, the noise and
the overload penalty directly, and evaluates over a million periods.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from math import erf, exp, log, log1p, sqrt

SERVICE_SECONDS = 0.5
SLO_SECONDS = 1.5
"""The SLO for the p95 latency: about 1.5 times the p95 without queueing."""
TIMEOUT_SECONDS = 5.0
KNEE_SHARPNESS = 8.0
"""Exponent of the smooth minimum of in-flight count and knee. Higher values round the curve less."""
OVERLOAD_PENALTY = 0.1
"""Relative growth of the service time at twice the knee."""
LATENCY_SIGMA = sqrt(log1p(0.5**2))
"""Latencies within a period are lognormal, with a coefficient of variation of 0.5."""
P95_OVER_MEAN = exp(1.645 * LATENCY_SIGMA - LATENCY_SIGMA * LATENCY_SIGMA / 2)


@dataclass(frozen=True)
class PeriodStats:
    """The means of one control period. `goodput` is completions/s within the SLO, and latencies are in seconds."""

    in_flight: float
    throughput: float
    mean_latency: float
    p95: float
    goodput: float
    timed_out: bool


class FleetModel:
    """A fleet whose service time has the coefficient of variation `noise` from period to period."""

    def __init__(self, seed: int, noise: float) -> None:
        self.rng = random.Random(seed)
        self.sigma = sqrt(log1p(noise * noise))

    def run_period(self, limit: float, knee: float, demand: float | None, *, stuck: bool = False) -> PeriodStats:
        """Compute one control period under this limit.

        Args:
            limit: the concurrency limit.
            knee: the fleet's capacity, in concurrent requests.
            demand: requests that would be in flight without a limit, or None for an endless backlog.
            stuck: whether every request times out.
        """
        noise_factor = exp(self.sigma * self.rng.gauss(0.0, 1.0) - self.sigma * self.sigma / 2)
        in_flight = limit if demand is None else min(limit, demand)
        if stuck:
            return PeriodStats(
                in_flight, in_flight / TIMEOUT_SECONDS, TIMEOUT_SECONDS, TIMEOUT_SECONDS, 0.0, timed_out=True
            )
        busy_slots = (in_flight**-KNEE_SHARPNESS + knee**-KNEE_SHARPNESS) ** (-1 / KNEE_SHARPNESS)
        service = SERVICE_SECONDS * noise_factor * (1.0 + OVERLOAD_PENALTY * max(0.0, in_flight / knee - 1.0))
        throughput = busy_slots / service
        latency = in_flight / throughput
        share_within_slo = 0.5 * (
            1.0 + erf((log(SLO_SECONDS / latency) + LATENCY_SIGMA * LATENCY_SIGMA / 2) / LATENCY_SIGMA / sqrt(2.0))
        )
        return PeriodStats(
            in_flight, throughput, latency, latency * P95_OVER_MEAN, throughput * share_within_slo, timed_out=False
        )
