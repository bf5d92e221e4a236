"""Other clients' load, and how much to trust it. The selector's lock is held during each call.

A pick uses the shared counts with probability exp(-(2 x age / request duration)²), and otherwise local data only. Stale
counts must be ignored, because all clients would herd to the same endpoint. The request duration comes from Little's
law: requests in flight / completions per second.
"""

from collections.abc import Mapping
from math import exp

from trimtab.balancer import service_time
from trimtab.balancer.weighted_table import WeightedTable

DEFAULT_AGE_SECONDS = 1.0
"""The assumed age of shared counts when none is given."""


class PeerLoad:
    """The other clients' load, as of the last heartbeat.

    Attributes:
        confidence: the probability that a pick uses their counts; 0 if nothing is known.
        in_flight: their total requests in flight.
        fleet_service_time: see `service_time.fleet_service_time`.
        uses_latency: whether service times indicate an endpoint's speed.
    """

    __slots__ = (
        "_age_seconds",
        "_has_counts",
        "_served",
        "_updated_at",
        "confidence",
        "fleet_service_time",
        "in_flight",
        "uses_latency",
    )

    def __init__(self) -> None:
        self.uses_latency = True
        self.reset()

    def reset(self) -> None:
        """Discard everything that is known about other clients."""
        self._has_counts = False
        self.confidence = self.in_flight = self._updated_at = 0.0
        self.fleet_service_time: float | None = None
        self._served: Mapping[str, tuple[float, float]] = {}
        self._age_seconds = DEFAULT_AGE_SECONDS

    def update(
        self, table: WeightedTable, served: Mapping[str, tuple[float, float]], age_seconds: float, now: float
    ) -> None:
        """Store the service time samples from a heartbeat reply, and recompute confidence and endpoint costs."""
        self._has_counts = True
        self._served = served
        self._updated_at = now
        self._age_seconds = age_seconds
        self.recompute(table, now)

    def decay(self, table: WeightedTable, now: float) -> None:
        """Lower the confidence in the shared counts if a heartbeat is overdue."""
        if now - self._updated_at > 2.0 * self._age_seconds:
            self.recompute(table, now)

    def recompute(self, table: WeightedTable, now: float) -> None:
        """Recompute the confidence in the shared counts, and each endpoint's cost from all clients' service times."""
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
        self.fleet_service_time = fleet = service_time.fleet_service_time(rows) if self.uses_latency else None
        for endpoint, (weight, count, work) in zip(table.serving, rows, strict=True):
            slowdown = 1.0 if fleet is None else service_time.slowness(weight, count, work, fleet, self.confidence)
            endpoint.scale = endpoint.inverse_weight**table.weight_exponent * slowdown
        table.update_cost_distribution()
