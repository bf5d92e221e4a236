"""Baseline autoscalers to compare a policy with: the best fixed target, and last week's load as a forecast."""

from __future__ import annotations

from math import ceil, isnan

from trimtab_controller.hpa_model.behavior import History as Remembered
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Replicas
from trimtab_controller.hpa_model.sync import Hpa, Seen, sync
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.capacity_fit import Capacity, Floor
from trimtab_controller.replay.simulator import Run, Scaler, Seeing, play
from trimtab_controller.replay.timeline import History

PARTS = (0.5, 0.6, 0.7, 0.8, 0.9)
"""The fixed targets that are tried, as shares of a replica's capacity. Each costs a simulation."""
WEEK = 7 * 1440
"""The number of history samples in a week."""

Bounds = tuple[int, int]


def fixed(history: History, capacity: Capacity, warm_up: float, bounds: Bounds, ours: Run) -> tuple[float, Run]:
    """Find the best fixed requests/s target per replica for an HPA; return it and its simulated run.

    It is the cheapest target that meets the SLO as often as `ours` on the first half, so the second half is held out.
    """
    half = len(history) // 2
    first, allowed = history.part(0, half), _not_kept(ours.part(0, half))
    tried = list[tuple[int, float, float]]()
    for target in (part * capacity.per_second for part in reversed(PARTS)):
        run = play(first, capacity, warm_up, _target(target, bounds, capacity))
        tried.append((max(_not_kept(run) - allowed, 0), run.hours, target))
        if not tried[-1][0]:
            break  # lower ones cost more
    *_, target = min(tried)
    return target, play(history, capacity, warm_up, _target(target, bounds, capacity))


def _not_kept(run: Run) -> int:
    """Count the minutes of a run in which the SLO was violated or its status is unknown."""
    return run.minutes_over + run.minutes_unknown


def last_week(history: History, capacity: Capacity, warm_up: float, bounds: Bounds) -> Run | None:
    """Simulate provisioning ahead for the load seen one week earlier; None if the history has no second week."""
    if len(history) <= WEEK:
        return None
    ahead = ceil(warm_up / MINUTE) + 1

    def scaler(seeing: Seeing) -> int:
        """Return the replicas for last week's load over the startup time; in the first week, the actual count."""
        then = int(seeing.at - history.begins) // MINUTE + 1 - WEEK
        if then < 0:
            ran = history.ran[then + WEEK]
            return len(seeing.replicas) if isnan(ran) else int(ran)
        known = [load for load in history.load[then : then + ahead + 1] if not isnan(load)]
        wanted = ceil(max(known) / capacity.per_second) if known else len(seeing.replicas)
        return min(max(wanted, bounds[0]), bounds[1])

    return play(history, capacity, warm_up, scaler)


def _target(target: float, bounds: Bounds, capacity: Capacity) -> Scaler:
    """Build a scaler that models an HPA with a fixed requests/s target, never exceeding the highest observed load."""
    hpa = Hpa((AverageValue(max(1, round(1000.0 * target))),), *bounds)
    remembered, floor = Remembered(), Floor(capacity)

    def scaler(seeing: Seeing) -> int:
        """Run one HPA sync on the last minute's request rate, and return the replica count."""
        nonlocal remembered
        asked = len(seeing.replicas)
        seen = Seen(Replicas(asked, asked), (), (round(1000.0 * seeing.load),))
        done, remembered = sync(hpa, seen, remembered, at=seeing.at)
        return max(done.desired, min(floor.after(seeing.load), bounds[1]))

    return scaler
