"""Alive and ready: what the kubelet asks of this process."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from trimtab._clock import SYSTEM_CLOCK, Clock

MISSED_INTERVALS = 3
SHORTEST_PATIENCE_SECONDS = 30.0


@dataclass(slots=True)
class Health:
    """Alive: the last tick is recent. Ready: policies are loaded, and every system in use answered once.

    Readiness sticks: an outage of Prometheus must not take every replica out of service.
    """

    interval_seconds: float
    clock: Clock = SYSTEM_CLOCK
    last_tick: float = 0.0
    policies: int = 0
    ticked: bool = False
    waiting_for: set[str] = field(default_factory=set)
    rejected: tuple[str, ...] = ()
    """What is wrong with policy files: their policies wait, and the others are served."""
    load: str = ""
    """That there are more policies than one tick carries; empty when there are not."""

    def __post_init__(self) -> None:
        self.last_tick = self.clock.monotonic()

    def tick_done(self, policies: int, asked: Iterable[str], failed: Iterable[str]) -> None:
        """Record one finished tick, whatever came of it."""
        self.last_tick = self.clock.monotonic()
        self.policies = policies
        if not self.ticked:
            self.waiting_for = set(asked)
            self.ticked = True
        self.waiting_for -= set(asked) - set(failed)

    def alive(self) -> tuple[bool, str]:
        """Whether the loop still turns, and a sentence."""
        age = self.clock.monotonic() - self.last_tick
        patience = max(MISSED_INTERVALS * self.interval_seconds, SHORTEST_PATIENCE_SECONDS)
        return age <= patience, f"last tick {age:.1f} s ago, at most {patience:.0f} s allowed"

    def ready(self) -> tuple[bool, str]:
        """Whether this replica does its job, and a sentence."""
        if not self.ticked:
            return False, "the first tick has not ended"
        if not self.policies:
            return False, "no policies loaded"
        late = [f"late: {self.load}"] if self.load else []
        if self.waiting_for:
            return False, "\n".join([f"no answer yet from {', '.join(sorted(self.waiting_for))}", *late])
        return True, "\n".join(
            [f"{self.policies} policies in force", *late, *(f"rejected: {f}" for f in self.rejected)]
        )
