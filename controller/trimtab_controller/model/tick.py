"""The record of one tick: what it observed, planned and wrote."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import Actuator, Hold, Plan
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import ServiceSnapshot, Snapshot

_ACTUATORS = frozenset(Actuator)


@dataclass(frozen=True, slots=True)
class PolicyTick:
    """One policy's part of a tick. The log, journal, metrics and dashboard all report from it.

    Args:
        applied: false in observe mode, in a dry run and on a standby replica.
    """

    plan: Plan
    service: ServiceSnapshot
    outcomes: tuple[Outcome, ...] = ()
    applied: bool = False


@dataclass(frozen=True, slots=True)
class TickReport:
    """One finished tick.

    Args:
        plans: the plans, with changes that were not written turned into holds.
        bugs: unexpected exceptions, each of which held one policy.
        acted: the keys of the policies whose plans were applied.
        used: the share of its time that the tick took. From 1 on, some work may be undone.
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
        """Return the tick's result for the metric: `failed`, `held` or `ok`."""
        if self.bugs or self.snapshot.problems or any(o.result is Result.FAILED for o in self.outcomes):
            return "failed"
        return "held" if any(plan.holds for plan in self.plans) else "ok"

    def problems_by_policy(self) -> dict[str, tuple[Problem, ...]]:
        """Return each policy's problems: those of whole systems, and its own."""
        by_owner: dict[str, list[Problem]] = defaultdict(list)
        for problem in self.snapshot.problems:
            by_owner[problem.policy].append(problem)
        return {key: (*by_owner[""], *by_owner[key]) for key in self.snapshot.services}

    def parts(self) -> Iterator[PolicyTick]:
        """Yield each policy's plan, snapshot and outcomes."""
        outcomes: dict[str, list[Outcome]] = defaultdict(list)
        for outcome in self.outcomes:
            outcomes[outcome.policy].append(outcome)
        for plan in self.plans:
            key = plan.policy
            yield PolicyTick(plan, self.snapshot.services[key], tuple(outcomes.get(key, ())), key in self.acted)


def apply_outcomes(plans: Iterable[Plan], outcomes: Iterable[Outcome]) -> tuple[Plan, ...]:
    """Return the plans with each refused or failed write turned from a change into a hold."""
    stopped: dict[str, dict[Actuator, Hold]] = {}
    for outcome in outcomes:
        if outcome.result in {Result.REFUSED, Result.FAILED} and outcome.actuator in _ACTUATORS:
            refused, actuator = outcome.result is Result.REFUSED, Actuator(outcome.actuator)
            why = Code.Refused(message=outcome.detail) if refused else Code.Failed(error=outcome.detail)
            hold = Hold(outcome.actuator, why, actuator=actuator)
            stopped.setdefault(outcome.policy, {})[actuator] = hold
    return tuple(
        _replace_changes_with_holds(plan, stopped[plan.policy]) if plan.policy in stopped else plan for plan in plans
    )


def _replace_changes_with_holds(plan: Plan, stopped: Mapping[Actuator, Hold]) -> Plan:
    """Remove a plan's changes for the stopped actuators, and add their holds instead."""
    changes = tuple(change for change in plan.changes if change.actuator not in stopped)
    unwritten = tuple(change for change in plan.changes if change.actuator in stopped)
    return replace(plan, changes=changes, holds=(*plan.holds, *stopped.values()), unwritten=unwritten)
