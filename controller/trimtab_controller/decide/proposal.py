"""A proposed change of one integer, on its way from a rule through the guards into the plan."""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from trimtab_controller.model.plan import Actuator, Change, Hold, Plan
from trimtab_controller.model.reason import Code, Reason


@dataclass(frozen=True, slots=True)
class Move:
    """A proposed change of one integer, such as minReplicas or the concurrency limit.

    Args:
        before: the current value; None if there is none.
        after: the proposed value; None to have none.
        reason: why they differ.
        held: why the value stays although a change was proposed.
        asked: the original proposal, once a guard has blocked or reduced it.
    """

    field: str
    before: int | None
    after: int | None
    reason: Reason | None = None
    held: Reason | None = None
    asked: int | None = None

    @property
    def fewer(self) -> bool:
        """Return whether the move leads to fewer replicas or requests."""
        return self.before is not None and self.after is not None and self.after < self.before

    def keep(self, why: Reason) -> Move:
        """Cancel the move, so that the current value stays, and record why."""
        if self.after == self.before:
            return self
        asked = () if self.after is None else (Code.Asked(value=self.after),)
        return replace(self, after=self.before, held=why.and_(*asked, self.reason), asked=self._first())

    def to(self, after: int, why: Reason) -> Move:
        """Redirect the move to another value, and record why."""
        if after == self.after:
            return self
        if after == self.before:
            return self.keep(why)
        return replace(self, after=after, reason=self.reason.and_(why) if self.reason else why, asked=self._first())

    def _first(self) -> int | None:
        """Return the value that was originally proposed."""
        return self.after if self.asked is None else self.asked


@dataclass(frozen=True, slots=True)
class TargetMove(Move):
    """A proposed change of an HPA's metric target. Raising or removing a target leads to fewer replicas."""

    @property
    def fewer(self) -> bool:
        """Return whether the new target leads to fewer replicas."""
        return self.after is None or (self.before is not None and self.after > self.before)


def with_moves(plan: Plan, moves: Iterable[Move], actuator: Actuator = Actuator.PUBLISH) -> Plan:
    """Return the plan with a change for each move that takes effect, and a hold for each that is blocked."""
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
