"""Baseline autoscalers to compare a policy with: the best fixed target, and last week's load as a forecast."""

from math import ceil, isnan

from trimtab_controller.hpa_model.behavior import History as Remembered
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Replicas
from trimtab_controller.hpa_model.sync import Hpa, SyncInputs, sync
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.capacity_fit import Capacity, ProvenLoadFloor
from trimtab_controller.replay.simulator import Run, Scaler, SimulationState, simulate
from trimtab_controller.replay.timeline import Timeline

TARGET_UTILIZATIONS = (0.5, 0.6, 0.7, 0.8, 0.9)
"""The fixed targets that are tried, as shares of a replica's capacity. Each costs a simulation."""
MINUTES_PER_WEEK = 7 * 1440
"""The number of history samples in a week."""

type Bounds = tuple[int, int]


def best_fixed_target(
    history: Timeline, capacity: Capacity, warm_up: float, bounds: Bounds, policy_run: Run
) -> tuple[float, Run]:
    """Find the best fixed requests/s target per replica for an HPA; return it and its simulated run.

    It is the cheapest target that meets the SLO as often as `policy_run` on the first half of the history. The second
    half is held out.
    """
    half = len(history) // 2
    first = history.part(0, half)
    allowed = _unconfirmed_minutes(policy_run.part(0, half))
    tried = list[tuple[int, float, float]]()
    for target in (part * capacity.per_second for part in reversed(TARGET_UTILIZATIONS)):
        run = simulate(first, capacity, warm_up, _fixed_target_scaler(target, bounds, capacity))
        tried.append((max(_unconfirmed_minutes(run) - allowed, 0), run.hours, target))
        if not tried[-1][0]:
            break  # lower ones cost more
    *_, target = min(tried)
    return target, simulate(history, capacity, warm_up, _fixed_target_scaler(target, bounds, capacity))


def _unconfirmed_minutes(run: Run) -> int:
    """Count the minutes of a run in which the SLO was violated or its status is unknown."""
    return run.minutes_over + run.minutes_unknown


def simulate_last_week(history: Timeline, capacity: Capacity, warm_up: float, bounds: Bounds) -> Run | None:
    """Simulate provisioning ahead for the load seen one week earlier; None if the history has no second week."""
    if len(history) <= MINUTES_PER_WEEK:
        return None
    ahead = ceil(warm_up / MINUTE) + 1

    def scaler(state: SimulationState) -> int:
        """Return the replicas for last week's load over the startup time; in the first week, the actual count."""
        then = int(state.at - history.begins) // MINUTE + 1 - MINUTES_PER_WEEK
        if then < 0:
            ran = history.actual_replicas[then + MINUTES_PER_WEEK]
            return len(state.replicas) if isnan(ran) else int(ran)
        known = [load for load in history.load[then : then + ahead + 1] if not isnan(load)]
        wanted = ceil(max(known) / capacity.per_second) if known else len(state.replicas)
        return min(max(wanted, bounds[0]), bounds[1])

    return simulate(history, capacity, warm_up, scaler)


def _fixed_target_scaler(target: float, bounds: Bounds, capacity: Capacity) -> Scaler:
    """Build a scaler that models an HPA with a fixed requests/s target, never exceeding the highest observed load."""
    hpa = Hpa((AverageValue(max(1, round(1000.0 * target))),), *bounds)
    hpa_history = Remembered()
    floor = ProvenLoadFloor(capacity)

    def scaler(state: SimulationState) -> int:
        """Run one HPA sync on the last minute's request rate, and return the replica count."""
        nonlocal hpa_history
        current = len(state.replicas)
        inputs = SyncInputs(Replicas(current, current), (), (round(1000.0 * state.load),))
        result, hpa_history = sync(hpa, inputs, hpa_history, at=state.at)
        return max(result.desired, min(floor.after(state.load), bounds[1]))

    return scaler
