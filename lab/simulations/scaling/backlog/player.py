"""Play a backlog scene under a scaler and the model of the HPA, and tune the rivals in hindsight."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from functools import cache
from math import ceil, inf
from typing import NamedTuple

from lab.simulations.scaling.backlog.scalers import Scaler, Trimtab, fixed, keda
from lab.simulations.scaling.backlog.scenes import SCENE_SECONDS, WARM_UP_SECONDS, BacklogScene
from lab.simulations.scaling.backlog.workers import WorkerFleet
from lab.simulations.scaling.service import ALLOWED_VIOLATION_RATIO, SYNC_SECONDS
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Replicas
from trimtab_controller.hpa_model.sync import Hpa, SyncInputs, sync

KEDA_DEFAULT_LENGTH = 5
KEDA_LENGTHS = (1, 2, 5, 10, 20, 40, 80, 160, 320, 640, 1280)
KEDA_MINIMUM_SHARES = (0.35, 0.7, 1.0)
"""The minimums that are tried beside 1, as shares of the smallest sufficient fixed fleet."""
CLOSE_RATIO = 0.01
"""Where no setting meets the SLO, the cheapest within this of the fewest late tasks counts."""


class Run(NamedTuple):
    """One scaler's figures after the warm-up. The hours include starting and stopping replicas."""

    late_ratio: float
    hours: float
    seconds_at_maximum: float

    @property
    def meets_slo(self) -> bool:
        """Whether few enough tasks have ended after the target."""
        return self.late_ratio <= ALLOWED_VIOLATION_RATIO


def play(scene: BacklogScene, scaler: Scaler, fleet: WorkerFleet | None = None, max_late_ratio: float = inf) -> Run:
    """Run a scene. One with more late tasks than `max_late_ratio` is abandoned, and counts as all late."""
    fleet = fleet or WorkerFleet(scene, scene.first_replicas)
    judged_tasks = len(scene.arrivals) - bisect_right(scene.arrivals, WARM_UP_SECONDS)
    history = History()
    paid_seconds = seconds_at_maximum = 0.0
    while fleet.now < SCENE_SECONDS or (fleet.listed and fleet.now < SCENE_SECONDS + scene.target_seconds):
        if fleet.late > max_late_ratio * judged_tasks:
            return Run(1.0, inf, 0.0)
        fleet.run_until(fleet.now + SYNC_SECONDS)
        inputs = scaler(fleet)
        hpa = Hpa((AverageValue(1000 * inputs.target),), inputs.min_replicas, inputs.max_replicas)
        seen = SyncInputs(Replicas(len(fleet.workers), len(fleet.workers)), (), (1000 * inputs.metric,))
        result, history = sync(hpa, seen, history, at=fleet.now)
        stopping_seconds = fleet.resize(result.desired)
        if WARM_UP_SECONDS <= fleet.now < SCENE_SECONDS:
            paid_seconds += SYNC_SECONDS * result.desired + stopping_seconds
            seconds_at_maximum += SYNC_SECONDS * (result.desired == scene.max_replicas)
    return Run((fleet.late + fleet.listed) / judged_tasks, paid_seconds / 3600.0, seconds_at_maximum)


def _play_with_metrics(scene: BacklogScene) -> Run:
    return play(scene, Trimtab(scene, has_metrics=True), WorkerFleet(scene, scene.first_replicas, has_metrics=True))


def _find_smallest_fleet(scene: BacklogScene) -> int:
    """Return the fewest replicas that meet the SLO. If a dependency prevents that, return those that fill it."""

    @cache
    def is_enough(replicas: int) -> bool:
        return play(scene, fixed(replicas), WorkerFleet(scene, replicas), ALLOWED_VIOLATION_RATIO).meets_slo

    replicas = 1 + bisect_left(range(1, scene.max_replicas), True, key=is_enough)
    if scene.dependency_slots and not is_enough(replicas):
        return ceil(scene.dependency_slots / scene.threads) + 1
    return replicas


def _play_fixed(scene: BacklogScene) -> Run:
    replicas = _find_smallest_fleet(scene)
    return play(scene, fixed(replicas), WorkerFleet(scene, replicas))


def _play_tuned_keda(scene: BacklogScene) -> Run:
    """Return the best run among the lengths, and every third of them with a higher minimum."""
    task_rps = scene.threads * len(scene.durations) / sum(scene.durations)
    longest = max(2.0 * scene.target_seconds * task_rps, KEDA_DEFAULT_LENGTH)
    lengths = [length for length in KEDA_LENGTHS if length <= longest]
    smallest = _find_smallest_fleet(scene)
    minimums = sorted({ceil(share * smallest) for share in KEDA_MINIMUM_SHARES} - {1}, reverse=True)
    scalers = [keda(length, minimum) for minimum in minimums for length in lengths[::-3]]
    return _find_best(scene, [*scalers, *map(keda, lengths)])


def _find_best(scene: BacklogScene, scalers: Iterable[Scaler]) -> Run:
    """Return the cheapest run within the SLO, or else the cheapest that is close to the fewest late tasks."""
    runs = []
    max_late_ratio = inf
    for scaler in scalers:
        runs.append(play(scene, scaler, max_late_ratio=max_late_ratio))
        own_limit = ALLOWED_VIOLATION_RATIO if runs[-1].meets_slo else runs[-1].late_ratio + CLOSE_RATIO
        max_late_ratio = min(max_late_ratio, own_limit)
    return min((run for run in runs if run.late_ratio <= max_late_ratio), key=lambda run: run.hours)


SCALERS: dict[str, Callable[[BacklogScene], Run]] = {
    "trimtab": lambda scene: play(scene, Trimtab(scene)),
    "trimtab-length": lambda scene: play(scene, Trimtab(scene, is_length_only=True)),
    "trimtab-metrics": _play_with_metrics,
    "keda": lambda scene: play(scene, keda(KEDA_DEFAULT_LENGTH)),
    "keda-tuned": _play_tuned_keda,
    "fixed": _play_fixed,
}
