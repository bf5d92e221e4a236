"""What one tick saw, wanted and did."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import Actuator, Hold, Plan
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import ServiceSnapshot, Snapshot

_ACTUATORS = frozenset(Actuator)


@dataclass(frozen=True, slots=True)
class PolicyTick:
    """One policy's part of a tick. Log, journal, metrics, page and `trimtab status` all take what they tell from here.

    Args:
        applied: whether the plan was carried out: not in observe mode, in a dry run, nor on a standby.
    """

    plan: Plan
    service: ServiceSnapshot
    outcomes: tuple[Outcome, ...] = ()
    applied: bool = False


@dataclass(frozen=True, slots=True)
class TickReport:
    """One finished tick.

    Args:
        plans: as they came true (`carried_out`).
        bugs: exceptions that are bugs; each held one policy.
        acted: the policies whose plans were carried out; not those in observe mode, nor any in a dry run.
        used: the share of its time that it took; from 1 on, something may not have been done.
    """

    at: float
    snapshot: Snapshot
    plans: tuple[Plan, ...]
    outcomes: tuple[Outcome, ...] = ()
    bugs: tuple[Exception, ...] = ()
    acted: frozenset[str] = frozenset()
    used: float = 0.0

    @property
    def result(self) -> str:
        """How the tick ended, in one word for the metric."""
        if self.bugs or self.snapshot.problems or any(o.result is Result.FAILED for o in self.outcomes):
            return "failed"
        return "held" if any(plan.holds for plan in self.plans) else "ok"

    def parts(self) -> Iterator[PolicyTick]:
        """Each policy's."""
        outcomes: dict[str, list[Outcome]] = defaultdict(list)
        for outcome in self.outcomes:
            outcomes[outcome.policy].append(outcome)
        for plan in self.plans:
            key = plan.policy
            yield PolicyTick(plan, self.snapshot.services[key], tuple(outcomes.get(key, ())), key in self.acted)


def carried_out(plans: Iterable[Plan], outcomes: Iterable[Outcome]) -> tuple[Plan, ...]:
    """The plans without the changes that were not written: what stopped them is a hold instead."""
    stopped: dict[str, dict[Actuator, Hold]] = {}
    for outcome in outcomes:
        if outcome.result in {Result.REFUSED, Result.FAILED} and outcome.actuator in _ACTUATORS:
            refused, actuator = outcome.result is Result.REFUSED, Actuator(outcome.actuator)
            why = Code.Refused(message=outcome.detail) if refused else Code.Failed(error=outcome.detail)
            hold = Hold(outcome.actuator, why, actuator=actuator)
            stopped.setdefault(outcome.policy, {})[actuator] = hold
    return tuple(_without(plan, stopped[plan.policy]) if plan.policy in stopped else plan for plan in plans)


def _without(plan: Plan, stopped: Mapping[Actuator, Hold]) -> Plan:
    changes = tuple(change for change in plan.changes if change.actuator not in stopped)
    return replace(plan, changes=changes, holds=(*plan.holds, *stopped.values()))
