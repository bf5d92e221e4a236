"""One number on its way from a rule to the plan, with its reason."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from trimtab_controller.model.plan import Actuator, Change, Hold, Plan
from trimtab_controller.model.reason import Code, Reason


@dataclass(frozen=True, slots=True)
class Move:
    """One integer that may move.

    Args:
        before: what stands now; None when nothing does.
        after: what should stand; None when nothing should.
        reason: why they differ.
        held: why it stays, though something asked it to move; None when nothing did.
        asked: what was asked for first; None while nothing has held it or made it smaller.
    """

    field: str
    before: int | None
    after: int | None
    reason: Reason | None = None
    held: Reason | None = None
    asked: int | None = None

    @property
    def fewer(self) -> bool:
        """Whether it means fewer replicas, or requests."""
        return self.before is not None and self.after is not None and self.after < self.before

    def keep(self, why: Reason) -> Move:
        """Stay at what stands."""
        if self.after == self.before:
            return self
        asked = () if self.after is None else (Code.Asked(value=self.after),)
        return replace(self, after=self.before, held=why.and_(*asked, self.reason), asked=self._first())

    def to(self, after: int, why: Reason) -> Move:
        """Move there instead; the same value changes nothing."""
        if after == self.after:
            return self
        if after == self.before:
            return self.keep(why)
        return replace(self, after=after, reason=self.reason.and_(why) if self.reason else why, asked=self._first())

    def _first(self) -> int | None:
        return self.after if self.asked is None else self.asked


@dataclass(frozen=True, slots=True)
class TargetMove(Move):
    """A metric target of an HPA that may move: a higher one, or one less, means fewer replicas."""

    @property
    def fewer(self) -> bool:
        """Whether it means fewer replicas."""
        return self.after is None or (self.before is not None and self.after > self.before)


def with_moves(plan: Plan, moves: Iterable[Move], actuator: Actuator = Actuator.PUBLISH) -> Plan:
    """The plan with a line for each number that moves or is held."""
    changes, holds = [], []
    for move in moves:
        asked = move.after if move.asked is None else move.asked
        if move.after != move.before:
            why = move.reason or Code.PolicyTarget()
            changes.append(Change(move.field, move.before, move.after, why, asked, actuator))
        elif move.held is not None:
            holds.append(Hold(move.field, move.held, asked, actuator))
    if not changes and not holds:
        return plan
    return replace(plan, changes=(*plan.changes, *changes), holds=(*plan.holds, *holds))
