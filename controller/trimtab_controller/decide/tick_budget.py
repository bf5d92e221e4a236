"""Limit the number of policies in one tick when there is not enough time for all, and choose which go first."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import inf

from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.model.tick import TickReport

TARGET_TIME_SHARE = 0.8
"""The share of its time that a tick should use, leaving room for the next one to have more work."""
MIN_CPU_SHARE = 0.1
"""A tick that ran out of time was too large only if it used this much CPU. Otherwise it waited for other systems."""
URGENCY_FACTOR = 3.0
"""A troubled policy's waiting time counts this many times, so it goes first without starving the others."""


@dataclass(slots=True)
class TickBudget:
    """The number of policies that fit into one tick, learned from past ticks.

    Args:
        most: how many policies fit; None while all do.
        late: how many policies were due in the last tick but had to wait.
    """

    most: int | None = None
    late: int = 0
    _in_trouble: frozenset[str] = field(default_factory=frozenset)

    def first(self, due: list[LoadPolicy], ticked_at: Mapping[str, float], now: float) -> list[LoadPolicy]:
        """Return the due policies that fit into this tick, choosing the most urgent if not all do."""
        self.late = 0 if self.most is None else max(0, len(due) - self.most)
        if not self.late:
            return due

        def urgency(policy: LoadPolicy) -> float:
            """Return how many intervals a policy has waited, weighted up if it is in trouble."""
            waited = (now - ticked_at.get(policy.key, -inf)) / policy.spec.interval
            return waited * (URGENCY_FACTOR if policy.key in self._in_trouble else 1.0)

        return sorted(due, key=urgency, reverse=True)[: self.most]

    def learn(self, tick: TickReport, *, busy: float) -> None:
        """Adjust the budget after a tick. `busy` is the share of its duration that this process spent on CPU."""
        ended = {plan.policy for plan in tick.plans}
        self._in_trouble = (self._in_trouble - ended) | frozenset(_troubled_policies(tick))
        if (tick.used >= 1.0 and busy >= MIN_CPU_SHARE) or (self.late and tick.used < 1.0):
            self.most = max(1, int(len(ended) * TARGET_TIME_SHARE / max(tick.used, 0.5 * TARGET_TIME_SHARE)))
        elif not self.late and tick.used < TARGET_TIME_SHARE:
            self.most = None

    def __str__(self) -> str:
        """Return the warning for the operator; empty while all policies fit."""
        if self.most is None:
            return ""
        return (
            f"one tick carries {self.most} policies, and more are due; the most urgent go first. "
            "Give the controller a whole core, "
            "the policies a longer interval, or run more replicas with --shares"
        )


def _troubled_policies(tick: TickReport) -> Iterable[str]:
    """Yield the keys of the policies that are overloaded or violate their SLO."""
    for plan in tick.plans:
        if plan.overload or (plan.level and (plan.level.slow or plan.level.failing or plan.level.shedding)):
            yield plan.policy
