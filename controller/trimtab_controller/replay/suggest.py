"""Search for the single policy change with the largest benefit, by simulating candidates on the same history."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil, isnan

from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.replay.backtest import BacktestResult, effective_scaling
from trimtab_controller.replay.policy_scaler import PolicyScaler
from trimtab_controller.replay.replica_model import ReplicaModel
from trimtab_controller.replay.simulator import Run, simulate

QUIET_LOAD_QUANTILE = 0.05
"""The load quantile that determines the lowest minReplicas tried. Lower saves more but leaves less reserve."""
MIN_SAVING_RATIO = 0.02
"""The share of the replica-hours that a change must save to be worth suggesting."""
MAX_EXTRA_UNKNOWN_RATIO = 0.02
"""The additional share of minutes in which a change may exceed the highest observed per-replica load."""
MINUTES_PER_DAY = 1440


@dataclass(frozen=True, slots=True)
class SuggestedChange:
    """A new value for one field of `spec.scaling`, with its simulated run."""

    field: str
    before: int
    after: int
    run: Run


def suggest(policy: LoadPolicy, result: BacktestResult, autoscaler: HpaView | None = None) -> SuggestedChange | None:
    """Return the most beneficial change to minReplicas or maxReplicas, or None if none is worthwhile.

    A higher maxReplicas that prevents violations comes first. Otherwise minReplicas is lowered as far as is safe.
    """
    current_run = result.runs.get("policy")
    if current_run is None or policy.spec.scaling is None:
        return None
    allowed = current_run.minutes_over + len(result.history) / MINUTES_PER_DAY  # a minute a day
    unknown = current_run.minutes_unknown + MAX_EXTRA_UNKNOWN_RATIO * len(result.history)
    best: SuggestedChange | None = None
    for field, before, after in _candidates(policy, result, current_run, autoscaler):
        run = _simulate_with(policy, result, autoscaler, field, after)
        if field == "maxReplicas":
            if current_run.minutes_over - run.minutes_over >= len(result.history) / MINUTES_PER_DAY:
                return SuggestedChange(field, before, after, run)
            continue
        least = (current_run if best is None else best.run).hours - MIN_SAVING_RATIO * current_run.hours
        if run.minutes_over <= allowed and run.minutes_unknown <= unknown and run.hours < least:
            best = SuggestedChange(field, before, after, run)
    return best


def _candidates(
    policy: LoadPolicy, result: BacktestResult, current_run: Run, autoscaler: HpaView | None
) -> Iterator[tuple[str, int, int]]:
    """Yield (field, current, new) candidates: a higher maxReplicas if it limited the run, then lower minReplicas."""
    loads = sorted(load for load in result.history.load if not isnan(load))
    capacity_rps = 0.0 if result.capacity is None else result.capacity.per_second
    rules = effective_scaling(policy, result.history, autoscaler)
    if not loads or not capacity_rps:
        return
    low, high = rules.min.floor, rules.max.ceiling
    peak_replicas = ceil(loads[-1] / capacity_rps) + 1
    if current_run.minutes_over and peak_replicas > high and max(current_run.replicas) >= high:
        yield "maxReplicas", high, peak_replicas
    quiet_replicas = max(1, ceil(loads[int(QUIET_LOAD_QUANTILE * len(loads))] / capacity_rps))
    for after in dict.fromkeys(((low + quiet_replicas + 1) // 2, quiet_replicas)):
        if after < low:
            yield "minReplicas", low, after


def _simulate_with(
    policy: LoadPolicy, result: BacktestResult, autoscaler: HpaView | None, field: str, value: int
) -> Run:
    """Simulate the policy on the backtest's history with one scaling field set to a new value."""
    assert policy.spec.scaling is not None  # noqa: S101  else there is no candidate
    assert result.capacity is not None  # noqa: S101  likewise
    scaling = policy.spec.scaling.model_copy(update={field: value})
    changed = policy.model_copy(update={"spec": policy.spec.model_copy(update={"scaling": scaling})})
    rules = effective_scaling(changed, result.history, autoscaler)
    replica_model = ReplicaModel(result.history, result.capacity)
    scaler = PolicyScaler(changed, rules, result.history, replica_model, autoscaler)
    return simulate(result.history, result.capacity, result.warm_up, scaler)
