"""A model of a replica's metrics as a function of its load, learned from the minutes that met the SLO."""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from math import isnan
from statistics import median

from trimtab_controller.replay.capacity_fit import Capacity
from trimtab_controller.replay.simulator import SimulationState
from trimtab_controller.replay.timeline import Timeline

BINS = 20
"""The number of load bins per curve. More follow the data closely, but each median gets noisier."""


class LoadCurve:
    """A metric's median as a function of per-replica load. Violation minutes are excluded, since they may lag."""

    def __init__(self, history: Timeline, values: Sequence[float], *, each: bool = False) -> None:
        self._counts = each
        points = []
        for load, ready, value, over in zip(history.load, history.ready, values, history.over, strict=True):
            if ready and over <= 1.0 and not isnan(load) and not isnan(value):
                points.append((load / ready, value / ready if each else value))
        points.sort()
        size = max(1, len(points) // BINS)
        bins = [points[n : n + size] for n in range(0, len(points), size)]
        self._loads = [median(load for load, _ in part) for part in bins]
        self._values = [median(value for _, value in part) for part in bins]

    def __call__(self, load: float) -> float | None:
        """Interpolate the metric at a per-replica load; None without data. Beyond the data, counts grow in
        proportion.
        """
        if not self._loads:
            return None
        n = bisect_left(self._loads, load)
        if n == 0:
            return self._values[0]
        if n == len(self._loads):
            grows_with_load = self._counts and self._loads[-1] > 0.0
            return self._values[-1] * (load / self._loads[-1] if grows_with_load else 1.0)
        (low, high), (one, other) = self._loads[n - 1 : n + 1], self._values[n - 1 : n + 1]
        return one + (other - one) * (load - low) / (high - low)


@dataclass(frozen=True, slots=True)
class ReplicaMetrics:
    """The simulated metrics of one ready replica over the last minute. None means unknown.

    Args:
        rate: the requests/s that it completed.
        inside: its in-flight requests.
        wait: how many of those were queued.
        cpu: its CPU usage as a ratio.
        used: its CPU usage as a ratio of the pod's request.
        left: its backlog at the end of the minute, in seconds of work.
        backlog: the same in requests.
    """

    rate: float
    inside: float | None
    wait: float | None
    cpu: float | None
    used: float | None
    left: float
    backlog: float = 0.0


class ReplicaModel:
    """A predictor of the metrics of a service's identical replicas."""

    def __init__(self, history: Timeline, capacity: Capacity) -> None:
        self.capacity = capacity
        self._curves = {
            "inside": LoadCurve(history, history.inside, each=True),
            "wait": LoadCurve(history, history.waiting, each=True),
            "cpu": LoadCurve(history, history.cpu),
            "used": LoadCurve(history, history.used),
        }
        self._full = [_median_when_overloaded(history, values) for values in (history.cpu, history.used)]

    def can_predict(self, quantity: str) -> bool:
        """Return whether the history has the data to predict the named quantity."""
        return quantity not in self._curves or self._curves[quantity](0.0) is not None

    def __call__(self, state: SimulationState) -> ReplicaMetrics:
        """Predict one ready replica's metrics in a simulation state. Load beyond its capacity appears as queued
        requests.
        """
        count = len(state.ready)
        capacity_rps = self.capacity.rps_at_half_breach
        rate = state.load / count
        backlog_seconds = 0.0
        if self.capacity.reached:
            backlog_seconds = state.left / count
            rate = capacity_rps if backlog_seconds else min(rate, capacity_rps)
        inside, wait, cpu, used = (curve(rate) for curve in self._curves.values())
        queued = backlog_seconds * capacity_rps
        if backlog_seconds:
            cpu, used = (full or usual for full, usual in zip(self._full, (cpu, used), strict=True))
        return ReplicaMetrics(
            rate,
            None if inside is None else inside + queued,
            None if wait is None else wait + queued,
            cpu,
            used,
            backlog_seconds,
            queued,
        )


def _median_when_overloaded(history: Timeline, values: Sequence[float]) -> float | None:
    """Return a metric's median over the minutes that violated the SLO, or None if there were none."""
    broken = [value for value, over in zip(values, history.over, strict=True) if over > 1.0 and not isnan(value)]
    return median(broken) if broken else None
