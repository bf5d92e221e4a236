"""How many policies one tick carries, and which go first when that is fewer than there are."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import inf

from trimtab_controller.model.tick import TickReport
from trimtab_controller.policy.schema import LoadPolicy

FULL = 0.8
"""Of its time, a tick is to use so much: the next one may find more to do."""
BUSY = 0.1
"""A tick without time left was too large if this process has worked for this share of it. Else it has waited for other systems."""
URGENT = 3.0
"""Who is in trouble has waited so many times as long as the others. So these get their turn too."""


@dataclass(slots=True)
class TickLoad:
    """Learns from each tick.

    Args:
        most: how many policies one tick carries; None while it carries all.
        late: how many policies were due in the last tick, and wait for the next one.
    """

    most: int | None = None
    late: int = 0
    _in_trouble: frozenset[str] = field(default_factory=frozenset)

    def first(self, due: list[LoadPolicy], ticked_at: Mapping[str, float], now: float) -> list[LoadPolicy]:
        """Those of the policies that are due which this tick carries: the most urgent."""
        self.late = 0 if self.most is None else max(0, len(due) - self.most)
        if not self.late:
            return due

        def urgency(policy: LoadPolicy) -> float:
            waited = (now - ticked_at.get(policy.key, -inf)) / policy.spec.interval
            return waited * (URGENT if policy.key in self._in_trouble else 1.0)

        return sorted(due, key=urgency, reverse=True)[: self.most]

    def learn(self, tick: TickReport, *, busy: float) -> None:
        """From a finished tick; `busy`: the share of its time in which this process worked."""
        ended = {plan.policy for plan in tick.plans}
        self._in_trouble = (self._in_trouble - ended) | frozenset(_in_trouble(tick))
        if (tick.used >= 1.0 and busy >= BUSY) or (self.late and tick.used < 1.0):
            self.most = max(1, int(len(ended) * FULL / max(tick.used, 0.5 * FULL)))
        elif not self.late and tick.used < FULL:
            self.most = None

    def __str__(self) -> str:
        """What to say of it; empty while each tick carries all."""
        if self.most is None:
            return ""
        return (
            f"one tick carries {self.most} policies, and more are due; the most urgent go first. Give the daemon a whole core, "
            "the policies a longer interval, or run more replicas with --shares"
        )


def _in_trouble(tick: TickReport) -> Iterable[str]:
    for plan in tick.plans:
        if plan.overload or (plan.level and (plan.level.slow or plan.level.failing)):
            yield plan.policy
