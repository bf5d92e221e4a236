"""Search for beneficial policy changes, by simulating candidates on the same history."""

from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil, isnan
from typing import Any

from trimtab_common.policy.scaling import ReplicaRange
from trimtab_common.policy.scaling_section import Scaling, Schedule
from trimtab_controller.replay.backtest import BacktestResult, effective_scaling, stated_scaling
from trimtab_controller.replay.capacity_fit import Capacity
from trimtab_controller.replay.policy_scaler import PolicyScaler
from trimtab_controller.replay.recurrence import schedule_for_recurring_violations
from trimtab_controller.replay.replica_model import ReplicaModel
from trimtab_controller.replay.simulator import Run, simulate
from trimtab_controller.replay.timeline import MINUTES_PER_DAY

QUIET_LOAD_QUANTILE = 0.05
"""The load quantile that determines the lowest minReplicas tried. Lower saves more but leaves less reserve."""
MIN_SAVING_RATIO = 0.02
"""The share of the replica-hours that a change must save to be worth reporting, given the model's error."""
MAX_EXTRA_UNKNOWN_RATIO = 0.02
"""The additional share of minutes in which a change may exceed the highest observed per-replica load."""
RANGE_ENDS = {"minReplicas": "from", "maxReplicas": "to"}
"""The end that a change sets if the policy gives the bound as a range."""


@dataclass(frozen=True, slots=True)
class ScalingChange:
    """A new value for `minReplicas` or `maxReplicas` in `spec.scaling`, or a new first item of its `schedules`."""

    field: str
    before: int | None
    after: int | dict[str, Any]

    def apply(self, scaling: Scaling) -> Scaling:
        """Return the section with this change, unvalidated."""
        current = getattr(scaling, self.field)
        value: object = self.after
        if self.field == "schedules":
            value = [Schedule.model_validate(self.after), *current]
        elif isinstance(current, ReplicaRange):
            value = ReplicaRange.model_validate(current.model_dump(by_alias=True) | {RANGE_ENDS[self.field]: value})
        return scaling.model_copy(update={self.field: value})


@dataclass(frozen=True, slots=True)
class Trial:
    """A change that was simulated on top of the earlier suggested ones, and whether it is worth making."""

    change: ScalingChange
    run: Run
    suggested: bool


def try_changes(result: BacktestResult) -> list[Trial]:
    """Simulate a higher maxReplicas, a schedule and a lower minReplicas, in this order, where they might help."""
    if result.capacity is None:
        return []
    search = _Search(result, result.capacity)
    search.try_for_fewer_violations(search.higher_maximum())
    search.try_for_fewer_violations(search.schedule())
    for change in search.lower_minimums():
        if search.try_for_lower_cost(change):
            break
    return search.trials


class _Search:
    """A greedy search, which keeps the changes that help and tries the next one on top of them."""

    def __init__(self, result: BacktestResult, capacity: Capacity) -> None:
        self.trials = list[Trial]()
        self._result = result
        self._capacity = capacity
        self._replica_model = ReplicaModel(result.history, capacity)
        self._scaling = stated_scaling(result.policy, result.history)
        self._rules = result.rules
        self._run = result.runs["policy"]
        self._days = max(1.0, len(result.history) / MINUTES_PER_DAY)

    def higher_maximum(self) -> ScalingChange | None:
        """Propose a maxReplicas with one spare replica at the peak, if the current one limited the run."""
        needed = self._result.peak_replicas_needed
        current = self._rules.max.ceiling
        if needed is None or needed < current or not self._run.minutes_over:
            return None
        return ScalingChange("maxReplicas", current, needed + 1)

    def schedule(self) -> ScalingChange | None:
        """Propose a schedule for the remaining violations, if they recur at the same time of day."""
        history = self._result.history
        ceiling = self._rules.min.ceiling
        schedule = schedule_for_recurring_violations(history, self._run, self._capacity.per_second, ceiling)
        if schedule is None or any(existing.name == schedule["name"] for existing in self._scaling.schedules):
            return None
        return ScalingChange("schedules", None, schedule)

    def lower_minimums(self) -> Iterator[ScalingChange]:
        """Propose the minReplicas that the quiet hours need, and then one halfway to the current value."""
        loads = sorted(load for load in self._result.history.load if not isnan(load))
        quiet_replicas = max(1, ceil(loads[int(QUIET_LOAD_QUANTILE * len(loads))] / self._capacity.per_second))
        current = self._rules.min.floor
        for after in dict.fromkeys((quiet_replicas, (current + quiet_replicas + 1) // 2)):
            if after < current:
                yield ScalingChange("minReplicas", current, after)

    def try_for_fewer_violations(self, change: ScalingChange | None) -> None:
        """Simulate a change, and keep it if it prevents at least one violation minute a day."""
        if change is not None:
            run = self._simulate(change)
            self._record(Trial(change, run, suggested=self._run.minutes_over - run.minutes_over >= self._days))

    def try_for_lower_cost(self, change: ScalingChange) -> bool:
        """Simulate a change, and keep it if it saves replica-hours without adding violations; return whether so."""
        run = self._simulate(change)
        extra_unknown = run.minutes_unknown - self._run.minutes_unknown
        helps = (
            run.hours < (1.0 - MIN_SAVING_RATIO) * self._run.hours
            and run.minutes_over <= self._run.minutes_over
            and extra_unknown <= MAX_EXTRA_UNKNOWN_RATIO * len(run.over)
        )
        self._record(Trial(change, run, suggested=helps))
        return helps

    def _record(self, trial: Trial) -> None:
        """List a trial, and continue from its policy if it is suggested."""
        self.trials.append(trial)
        if trial.suggested:
            self._scaling = trial.change.apply(self._scaling)
            self._rules = self._resolve(self._scaling)
            self._run = trial.run

    def _resolve(self, scaling: Scaling) -> Scaling:
        """Complete a `scaling` section from the autoscaler, as for the original policy."""
        policy = self._result.policy
        changed = policy.model_copy(update={"spec": policy.spec.model_copy(update={"scaling": scaling})})
        return effective_scaling(changed, self._result.history, self._result.autoscaler)

    def _simulate(self, change: ScalingChange) -> Run:
        """Simulate the policy with the suggested changes so far, and this one."""
        result = self._result
        rules = self._resolve(change.apply(self._scaling))
        scaler = PolicyScaler(
            result.policy, rules, result.history, self._replica_model, result.autoscaler, past=result.past
        )
        return simulate(result.history, self._capacity, result.warm_up, scaler)
