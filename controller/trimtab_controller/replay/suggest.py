"""Search for the single policy change with the largest benefit, by simulating candidates on the same history."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil, isnan

from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.replay.backtest import Replayed, rules_of
from trimtab_controller.replay.policy_scaler import Steered
from trimtab_controller.replay.replica_model import Service
from trimtab_controller.replay.simulator import Run, play

QUIET = 0.05
"""The load quantile that determines the lowest minReplicas tried. Lower saves more but leaves less reserve."""
WORTH = 0.02
"""The share of the replica-hours that a change must save to be worth suggesting."""
UNKNOWN = 0.02
"""The additional share of minutes in which a change may exceed the highest observed per-replica load."""
DAY = 1440


@dataclass(frozen=True, slots=True)
class Change:
    """A new value for one field of `spec.scaling`, with its simulated run."""

    field: str
    before: int
    after: int
    run: Run


def suggest(policy: LoadPolicy, verdict: Replayed, found: HpaView | None = None) -> Change | None:
    """Return the most beneficial change to minReplicas or maxReplicas, or None if none is worthwhile.

    A higher maxReplicas that prevents violations comes first. Otherwise minReplicas is lowered as far as is safe.
    """
    now = verdict.runs.get("policy")
    if now is None or policy.spec.scaling is None:
        return None
    allowed = now.minutes_over + len(verdict.history) / DAY  # a minute a day
    unknown = now.minutes_unknown + UNKNOWN * len(verdict.history)
    best: Change | None = None
    for field, before, after in _candidates(policy, verdict, now, found):
        run = _played(policy, verdict, found, field, after)
        if field == "maxReplicas":
            if now.minutes_over - run.minutes_over >= len(verdict.history) / DAY:
                return Change(field, before, after, run)
            continue
        least = (now if best is None else best.run).hours - WORTH * now.hours
        if run.minutes_over <= allowed and run.minutes_unknown <= unknown and run.hours < least:
            best = Change(field, before, after, run)
    return best


def _candidates(
    policy: LoadPolicy, verdict: Replayed, now: Run, found: HpaView | None
) -> Iterator[tuple[str, int, int]]:
    """Yield (field, current, new) candidates: a higher maxReplicas if it limited the run, then lower minReplicas."""
    loads = sorted(load for load in verdict.history.load if not isnan(load))
    serves = 0.0 if verdict.capacity is None else verdict.capacity.per_second
    rules = rules_of(policy, verdict.history, found)
    if not loads or not serves:
        return
    low, high = rules.min.floor, rules.max.ceiling
    most = ceil(loads[-1] / serves) + 1
    if now.minutes_over and most > high and max(now.replicas) >= high:
        yield "maxReplicas", high, most
    least = max(1, ceil(loads[int(QUIET * len(loads))] / serves))
    for after in dict.fromkeys(((low + least + 1) // 2, least)):
        if after < low:
            yield "minReplicas", low, after


def _played(policy: LoadPolicy, verdict: Replayed, found: HpaView | None, field: str, value: int) -> Run:
    """Simulate the policy on the backtest's history with one scaling field set to a new value."""
    assert policy.spec.scaling is not None  # noqa: S101  else there is no candidate
    assert verdict.capacity is not None  # noqa: S101  likewise
    scaling = policy.spec.scaling.model_copy(update={field: value})
    changed = policy.model_copy(update={"spec": policy.spec.model_copy(update={"scaling": scaling})})
    rules = rules_of(changed, verdict.history, found)
    service = Service(verdict.history, verdict.capacity)
    steered = Steered(changed, rules, verdict.history, service, found)
    return play(verdict.history, verdict.capacity, verdict.warm_up, steered)
