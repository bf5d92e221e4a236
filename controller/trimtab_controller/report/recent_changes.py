"""Which of a policy's decisions are reported. The log and the dashboard both take them from here."""

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from trimtab_controller.model.outcome import Result
from trimtab_controller.model.plan import Actuator, Change, Plan
from trimtab_controller.model.reason import WAITING, Code
from trimtab_controller.model.snapshot import known
from trimtab_controller.model.tick import PolicyTick
from trimtab_controller.report.in_force import InForce, find_publish_failure
from trimtab_controller.report.weight_shifts import WeightShifts, is_weight

MAX_CHANGES = 50
"""The changes of weights that are kept, and likewise the others, so that a large fleet's weights push none out."""
NOTABLE = frozenset({Result.REFUSED, Result.FAILED})


class RecentChange(NamedTuple):
    """A reported change, with its time and whether it was applied."""

    at: float
    written: bool
    change: Change


class TickNews(NamedTuple):
    """What is to be said about a tick.

    Args:
        tick: the tick, including the changes that earlier ones could not publish.
        is_news: whether its decision differs from the last one.
        shifts: the large changes of weights that came in steps too small for a decision.
    """

    tick: PolicyTick
    is_news: bool
    shifts: tuple[Change, ...]


class RecentChanges:
    """One policy's reported changes. `listed` is replaced whole, for the HTTP thread."""

    def __init__(self) -> None:
        self.listed: tuple[RecentChange, ...] = ()
        """The oldest first."""
        self._shifts = WeightShifts()
        self._last_holds: object = ((), ())
        self._last_changes: object = ()
        self._last_published = InForce()
        self._unpublished: dict[str, Change] = {}

    def record_tick(self, tick: PolicyTick, in_force: InForce) -> TickNews:
        """List a tick's changes if they are news, and return what to log. `in_force` has the values after the tick."""
        plan = tick.plan
        shifts: tuple[Change, ...] = ()
        if find_publish_failure(tick) is not None:
            self._unpublished |= {c.field: c for c in plan.unwritten if c.actuator is Actuator.PUBLISH}
        else:
            plan = self._add_delayed_changes(tick, in_force)
            self._unpublished = {}
            self._last_published = in_force
            shifts = self._shifts.update(plan)
        tick = replace(tick, plan=plan)
        is_news = self._track_decision(tick)
        self._list(plan.at, [*(plan.changes if is_news else ()), *shifts], written=tick.applied)
        return TickNews(tick, is_news, shifts)

    def record_republish(self, plan: Plan, in_force: InForce) -> None:
        """List the changes of a ranking that was published between two ticks."""
        self._last_published = in_force
        self._shifts.update(plan)
        self._list(plan.at, plan.changes, written=True)

    def _add_delayed_changes(self, tick: PolicyTick, in_force: InForce) -> Plan:
        """Return the plan with the changes that reach Redis only now, measured from the last published values.

        If Redis has lost its data, the plan starts from values that were decided but never published.
        """
        plan = tick.plan
        if not self._unpublished:
            return plan
        stored = known(tick.service.published)
        before = {} if stored is None else InForce(stored.limit, stored.weights).by_field()
        before |= self._last_published.by_field()
        after = in_force.by_field()
        late = Code.PublishedLate()
        changes = {name: replace(each, reason=each.reason.and_(late)) for name, each in self._unpublished.items()}
        changes |= {change.field: change for change in plan.changes}
        for name, change in changes.items():
            if change.actuator is Actuator.PUBLISH:
                changes[name] = replace(change, before=before.get(name), after=after.get(name))
        return replace(plan, changes=tuple(change for change in changes.values() if change.before != change.after))

    def _track_decision(self, tick: PolicyTick) -> bool:
        """Remember a decision, and return whether it is new.

        A repeated hold counts once, and likewise a change that an observe-only policy plans in every tick.
        Waiting for the next step never counts.
        """
        blocked = tuple((hold.field, hold.reason.code) for hold in tick.plan.holds if hold.reason.code not in WAITING)
        holds = blocked, tuple((each.actuator, each.result) for each in tick.outcomes if each.result in NOTABLE)
        changes = tuple((change.field, change.before, change.after) for change in tick.plan.changes)
        is_news = holds != self._last_holds or (bool(changes) and changes != self._last_changes)
        self._last_holds = holds
        self._last_changes = changes
        return is_news

    def _list(self, at: float, changes: Iterable[Change], *, written: bool) -> None:
        """Add changes to the list with the most important last, and drop the oldest beyond the limits."""
        added = [RecentChange(at, written, change) for change in sorted(changes, key=_importance)]
        if not added:
            return
        rows = [*self.listed, *added]
        weights = [row for row in rows if is_weight(row.change)]
        others = [row for row in rows if not is_weight(row.change)]
        self.listed = tuple(sorted([*weights[-MAX_CHANGES:], *others[-MAX_CHANGES:]], key=lambda row: row.at))


def _importance(change: Change) -> float:
    """Rank a change of a weight by its relative size, from 0 to 1, and any other change above those."""
    if not is_weight(change):
        return 2.0
    before, after = float(change.before or 0.0), float(change.after or 0.0)
    return abs(after - before) / (max(before, after) or 1.0)
