"""What the other clients have in flight and saw served, and how far it is believed. The core's lock is held during each call.

A request goes by the shared counts with a probability of exp(-(2 x their age ÷ how long a request lasts)²), and else by what this client knows alone:
nearly always while most of what they counted is still there, and hardly ever once it is gone, for clients that all went by old counts would all run to
the same endpoint. How long a request lasts is Little's law: requests in flight ÷ answers a second.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import exp

from trimtab.balancer import service_time
from trimtab.balancer.weighted_table import Table

AGE_SECONDS = 1.0


class Others:
    """The other clients, as the last heartbeat told of them.

    Attributes:
        belief: the probability with which a request goes by their counts; 0 when nothing is known.
        met: requests that all of them have in flight.
        unit: see `speed.unit`.
    """

    __slots__ = ("_age", "_at", "_known", "_served", "belief", "met", "unit")

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Nothing is known any more."""
        self._known = False
        self.belief = self.met = self._at = 0.0
        self.unit: float | None = None
        self._served: Mapping[str, tuple[float, float]] = {}
        self._age = AGE_SECONDS

    def told(self, table: Table, served: Mapping[str, tuple[float, float]], age_seconds: float, now: float) -> None:
        """A heartbeat was answered, and the endpoints have the others' counts; see `Core.share`."""
        self._known, self._served, self._at, self._age = True, served, now, age_seconds
        self.judge(table, now)

    def older(self, table: Table, now: float) -> None:
        """Time goes by; without a heartbeat the counts are believed less and less."""
        if now - self._at > 2.0 * self._age:
            self.judge(table, now)

    def judge(self, table: Table, now: float) -> None:
        """How far the counts are believed, and how slow each endpoint is, from what all clients saw."""
        if not self._known:
            return
        self.met = sum(e.shared for e in table.everyone)
        rows = []
        for endpoint in table.serving:
            count, work = endpoint.speed.evidence(now)
            more_count, more_work = self._served.get(endpoint.name, (0.0, 0.0))
            rows.append((endpoint.weight, count + more_count, work + more_work))
        waiting = sum(e.in_flight + e.shared - e.failed for e in table.everyone)
        answers = sum(count for _, count, _ in rows) / service_time.TAU_SECONDS
        age = max(self._age, now - self._at)
        gone = 2.0 * age * answers / waiting if waiting else 0.0
        self.belief = exp(-gone * gone)
        self.unit = fleet = service_time.unit(rows)
        for endpoint, (weight, count, work) in zip(table.serving, rows, strict=True):
            slower = 1.0 if fleet is None else service_time.slowness(weight, count, work, fleet, self.belief)
            endpoint.scale = endpoint.inverse**table.power * slower
        table.tilt()
