"""The one change to a policy that brings most, tried on the same history. Pure."""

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
"""Share of the minutes with the least load: what these need is the least that is tried."""
WORTH = 0.02
"""Of the replica-hours: less is no reason to change anything."""
UNKNOWN = 0.02
"""So many more of the minutes may need more load on a replica than was ever seen."""
DAY = 1440


@dataclass(frozen=True, slots=True)
class Change:
    """One field of `spec.scaling`, from what to what, and what would have run with it."""

    field: str
    before: int
    after: int
    run: Run


def suggest(policy: LoadPolicy, verdict: Replayed, found: HpaView | None = None) -> Change | None:
    """The change; None when none is worth it.

    More room where the SLO broke for want of it comes first. Then it is a lower minReplicas, half of the way down unless all of it is as safe.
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
    assert policy.spec.scaling is not None  # noqa: S101  else there is no candidate
    assert verdict.capacity is not None  # noqa: S101  likewise
    scaling = policy.spec.scaling.model_copy(update={field: value})
    changed = policy.model_copy(update={"spec": policy.spec.model_copy(update={"scaling": scaling})})
    rules = rules_of(changed, verdict.history, found)
    service = Service(verdict.history, verdict.capacity)
    steered = Steered(changed, rules, verdict.history, service, found)
    return play(verdict.history, verdict.capacity, verdict.warm_up, steered)
