"""What the other clients have in flight and saw served, and how far it is believed. The core's lock is held during each call.

A request goes by the shared counts with a probability of exp(-(2 x their age ÷ how long a request lasts)²), and else by what this client knows alone:
nearly always while most of what they counted is still there, and hardly ever once it is gone, for clients that all went by old counts would all run to
the same endpoint. How long a request lasts is Little's law: requests in flight ÷ answers a second.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import exp

from trimtab.balancer import service_time
from trimtab.balancer.weighted_table import WeightedTable

DEFAULT_AGE_SECONDS = 1.0


class PeerLoad:
    """The other clients, as the last heartbeat told of them.

    Attributes:
        confidence: the probability with which a request goes by their counts; 0 when nothing is known.
        in_flight: requests that all of them have in flight.
        fleet_service_time: see `speed.fleet_service_time`.
    """

    __slots__ = (
        "_age_seconds",
        "_has_counts",
        "_served",
        "_updated_at",
        "confidence",
        "fleet_service_time",
        "in_flight",
    )

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Nothing is known any more."""
        self._has_counts = False
        self.confidence = self.in_flight = self._updated_at = 0.0
        self.fleet_service_time: float | None = None
        self._served: Mapping[str, tuple[float, float]] = {}
        self._age_seconds = DEFAULT_AGE_SECONDS

    def update(
        self, table: WeightedTable, served: Mapping[str, tuple[float, float]], age_seconds: float, now: float
    ) -> None:
        """A heartbeat was answered, and the endpoints have the others' counts; see `Core.share`."""
        self._has_counts, self._served, self._updated_at, self._age_seconds = True, served, now, age_seconds
        self.recompute(table, now)

    def decay(self, table: WeightedTable, now: float) -> None:
        """Time goes by; without a heartbeat the counts are believed less and less."""
        if now - self._updated_at > 2.0 * self._age_seconds:
            self.recompute(table, now)

    def recompute(self, table: WeightedTable, now: float) -> None:
        """How far the counts are believed, and how slow each endpoint is, from what all clients saw."""
        if not self._has_counts:
            return
        self.in_flight = sum(e.shared for e in table.endpoints)
        rows = []
        for endpoint in table.serving:
            count, work = endpoint.speed.evidence(now)
            peer_count, peer_work = self._served.get(endpoint.name, (0.0, 0.0))
            rows.append((endpoint.weight, count + peer_count, work + peer_work))
        fleet_in_flight = sum(e.in_flight + e.shared - e.failed for e in table.endpoints)
        completions_per_second = sum(count for _, count, _ in rows) / service_time.TAU_SECONDS
        age = max(self._age_seconds, now - self._updated_at)
        turnover = 2.0 * age * completions_per_second / fleet_in_flight if fleet_in_flight else 0.0
        self.confidence = exp(-turnover * turnover)
        self.fleet_service_time = fleet = service_time.fleet_service_time(rows)
        for endpoint, (weight, count, work) in zip(table.serving, rows, strict=True):
            slowdown = 1.0 if fleet is None else service_time.slowness(weight, count, work, fleet, self.confidence)
            endpoint.scale = endpoint.inverse_weight**table.weight_exponent * slowdown
        table.update_cost_distribution()
