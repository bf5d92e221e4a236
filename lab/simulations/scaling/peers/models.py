"""Models of other autoscalers. They follow the documented rules and defaults, and are not the programs."""

from collections import deque
from collections.abc import Callable
from math import ceil, inf

from lab.simulations.scaling.peers.fleet import Fleet
from lab.simulations.scaling.service import SYNC_SECONDS
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Replicas
from trimtab_controller.hpa_model.sync import Hpa, SyncInputs, sync

TARGET_UTILISATION = 0.7
"""Knative's default share of the slots. Ray Serve gets the same."""


def _replicas_for_mean(fleet: Fleet, open_seconds: deque[float], periods: int, period_seconds: float) -> int:
    """Return the replicas for the mean open requests of the last periods."""
    periods = min(periods, len(open_seconds) - 1)
    mean_open = (open_seconds[-1] - open_seconds[-1 - periods]) / (periods * period_seconds)
    return ceil(mean_open / (TARGET_UTILISATION * fleet.slots) - 1e-9)


class Fixed:
    """Keeps the replicas."""

    period_seconds = 15.0

    def __call__(self, fleet: Fleet) -> int:
        return len(fleet.pods)


class Knative:
    """Follows the open requests over 60 s. Twice the ready pods over 6 s is a panic, in which nothing shrinks."""

    period_seconds = 2.0

    def __init__(self) -> None:
        self._open_seconds = deque([0.0], 31)
        self._panic_at = -inf

    def __call__(self, fleet: Fleet) -> int:
        self._open_seconds.append(fleet.open_seconds)
        ready = max(len(fleet.ready), 1)
        stable = max(_replicas_for_mean(fleet, self._open_seconds, 30, self.period_seconds), ready // 2)
        recent = _replicas_for_mean(fleet, self._open_seconds, 3, self.period_seconds)
        if recent >= 2 * ready:
            self._panic_at = fleet.at
        if fleet.at - self._panic_at <= 60.0:
            return max(len(fleet.pods), stable, recent)
        return max(stable, len(fleet.pods)) if fleet.at < 60.0 else stable


class RayServe:
    """Follows the open requests over 30 s. A rise must last 30 s, and a fall 600 s."""

    period_seconds = 10.0

    def __init__(self) -> None:
        self._open_seconds = deque([0.0], 4)
        self._direction = 0
        self._since = 0.0

    def __call__(self, fleet: Fleet) -> int:
        self._open_seconds.append(fleet.open_seconds)
        current = len(fleet.pods)
        desired = _replicas_for_mean(fleet, self._open_seconds, 3, self.period_seconds)
        desired = min(max(desired, 1), fleet.scene.max_replicas)
        direction = (desired > current) - (desired < current)
        if direction != self._direction:
            self._direction = direction
            self._since = fleet.at
        if fleet.at - self._since < (30.0 if direction > 0 else 600.0):
            return current
        self._direction = 0
        return desired


class FleetHpa:
    """The model of the HPA, on a metric that is a sum over the fleet."""

    period_seconds = SYNC_SECONDS

    def __init__(self, target: AverageValue, read: Callable[[Fleet], int]) -> None:
        self._target = target
        self._read = read
        self._history = History()

    def __call__(self, fleet: Fleet) -> int:
        hpa = Hpa((self._target,), fleet.scene.min_replicas, fleet.scene.max_replicas)
        inputs = SyncInputs(Replicas(len(fleet.pods), len(fleet.pods)), (), (self._read(fleet),))
        result, self._history = sync(hpa, inputs, self._history, at=fleet.at)
        return result.desired


class Keda(FleetHpa):
    """An HPA with its default behaviour, on waiting plus running requests, with the slots as its target."""

    def __init__(self) -> None:
        super().__init__(AverageValue(1000), _milli_replicas_for_open_requests)


def _milli_replicas_for_open_requests(fleet: Fleet) -> int:
    return ceil(1000 * (len(fleet.waiting) + fleet.running) / fleet.slots)
