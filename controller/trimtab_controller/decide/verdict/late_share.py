"""Estimate the share of a fleet's requests that exceed a latency, from each server's mean, quantile and rate.

A server's latency is modelled as a constant plus an exponential part. A mean and a quantile determine both. With only
one of them, the two extremes give a lowest and a highest share: no exponential part, or no constant.
"""

from collections.abc import Sequence
from math import exp, fsum, log
from typing import NamedTuple

BISECTIONS = 20
"""Enough for three significant digits."""


class ServerLatency(NamedTuple):
    """One server's share of the requests, and its latencies in seconds. With neither latency, nothing is known."""

    share: float
    mean: float | None
    quantile: float | None


class _Distribution(NamedTuple):
    constant_seconds: float
    scale_seconds: float

    def share_above(self, seconds: float) -> float:
        if seconds < self.constant_seconds:
            return 1.0
        return exp((self.constant_seconds - seconds) / self.scale_seconds) if self.scale_seconds else 0.0


def bound_late_share(servers: Sequence[ServerLatency], quantile: float, seconds: float) -> tuple[float, float]:
    """Return the lowest and the highest share of all requests that take longer than this."""
    lowest = highest = 0.0
    for server in servers:
        shares = [distribution.share_above(seconds) for distribution in _fit(server, quantile)]
        lowest += server.share * min(shares, default=0.0)
        highest += server.share * max(shares, default=1.0)
    return lowest, highest


def estimate_quantile(servers: Sequence[ServerLatency], quantile: float) -> float:
    """Return the quantile of all requests of the servers that report their own, between which it lies."""
    fitted = [(server.share, _fit(server, quantile)[-1]) for server in servers if server.quantile is not None]
    allowed = (1.0 - quantile) * fsum(share for share, _ in fitted)
    own = [server.quantile for server in servers if server.quantile is not None]
    low = min(own)
    high = max(own)
    for _ in range(BISECTIONS if low < high else 0):
        middle = (low + high) / 2.0
        if fsum(share * distribution.share_above(middle) for share, distribution in fitted) > allowed:
            low = middle
        else:
            high = middle
    return high


def _fit(server: ServerLatency, quantile: float) -> tuple[_Distribution, ...]:
    """Return the narrowest and the widest distribution that agree with a server's latencies."""
    scales = -log(1.0 - quantile)  # from the start of the exponential part to its quantile
    if server.quantile is None:
        return () if server.mean is None else (_Distribution(server.mean, 0.0), _Distribution(0.0, server.mean))
    widest_seconds = server.quantile / scales
    if server.mean is None or scales <= 1.0:
        return _Distribution(server.quantile, 0.0), _Distribution(0.0, widest_seconds)
    scale_seconds = min(max(server.quantile - server.mean, 0.0) / (scales - 1.0), widest_seconds)
    return (_Distribution(server.quantile - scales * scale_seconds, scale_seconds),)
