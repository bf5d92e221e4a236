"""Minute-by-minute simulation of a scaler on a service's recorded load."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import isnan

from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.capacity_fit import Backlog, Capacity, unexplained_violations
from trimtab_controller.replay.timeline import Timeline

VIOLATION_THRESHOLD = 0.5
"""A minute counts as an SLO violation above this predicted probability."""


@dataclass(frozen=True, slots=True)
class Replica:
    """A simulated replica, with the times at which it was created and becomes ready."""

    name: str
    created_at: float
    ready_at: float


@dataclass(frozen=True, slots=True)
class SimulationState:
    """What a scaler can observe at one instant of the simulation.

    Args:
        load: the arrival rate in the last full minute, in requests/s.
        broke: whether that minute violated the SLO.
        left: the backlog at its end, in seconds of one replica's work.
        replicas: all replicas, oldest first.
        ready: the replicas that are serving.
    """

    at: float
    load: float
    broke: bool
    left: float
    replicas: Sequence[Replica]
    ready: Sequence[Replica]


Scaler = Callable[[SimulationState], int]
"""A function that returns the desired replica count for a simulation state."""


@dataclass(frozen=True, slots=True)
class Run:
    """The per-minute replica counts and SLO outcomes of an actual or simulated run.

    Args:
        replicas: the requested replicas, including those still starting.
        over: the probability of an SLO violation: 0 or 1 if observed, None if unknown.
        serving: the ready replicas, for a simulated run.
    """

    replicas: tuple[float, ...]
    over: tuple[float | None, ...]
    serving: tuple[float, ...] = ()

    @property
    def hours(self) -> float:
        """The total replica-hours."""
        return sum(count for count in self.replicas if not isnan(count)) * MINUTE / 3600.0

    @property
    def minutes_over(self) -> int:
        """The expected number of minutes that violate the SLO."""
        return round(sum(one for one in self.over if one is not None))

    @property
    def minutes_unknown(self) -> int:
        """The number of minutes whose SLO outcome is unknown."""
        return sum(one is None for one in self.over)

    def part(self, first: int, last: int) -> Run:
        """Return the run for the minutes from index `first` up to, but excluding, `last`."""
        return Run(self.replicas[first:last], self.over[first:last], self.serving[first:last])


def simulate(history: Timeline, capacity: Capacity, warm_up: float, scaler: Scaler) -> Run:
    """Simulate a scaler on the recorded load, starting from the actual replica count; `warm_up` is in seconds."""
    initial_count = next((int(count) for count in history.actual_replicas if not isnan(count) and count >= 1.0), 1)
    since = history.begins - 86400.0
    replicas = [Replica(f"replay-{n}", since, since + warm_up) for n in range(initial_count)]
    created_count = initial_count
    last_load = 0.0
    requested = list[float]()
    serving = list[float]()
    over = list[float | None]()
    backlog = Backlog(capacity)
    unexplained_minutes = unexplained_violations(capacity, history)
    for minute, load in enumerate(history.load):
        ends = float(history.begins + MINUTE * minute)
        at = ends - MINUTE
        if over and not isnan(load):
            broke = (over[-1] or 0.0) > VIOLATION_THRESHOLD
            count = max(
                1, scaler(SimulationState(at, last_load, broke, backlog.left, replicas, _ready_replicas(replicas, at)))
            )
            while len(replicas) < count:
                replicas.append(Replica(f"replay-{created_count}", at, at + warm_up))
                created_count += 1
            del replicas[count:]
        ready_count = len(_ready_replicas(replicas, at))
        served = ready_count + sum(max(0.0, ends - one.ready_at) for one in replicas[ready_count:]) / MINUTE
        requested.append(float(len(replicas)))
        serving.append(served)
        probability = backlog.after(load, served)
        if (
            minute in unexplained_minutes and probability is not None
        ):  # its cause is not known, so more replicas may not help
            probability = 1.0 if served <= history.ready[minute] else None
        over.append(probability)
        last_load = last_load if isnan(load) else load
    return Run(tuple(requested), tuple(over), tuple(serving))


def _ready_replicas(replicas: Sequence[Replica], at: float) -> Sequence[Replica]:
    """Return the replicas that are ready at a time. The oldest always counts as ready."""
    count = len(replicas)
    while count > 1 and replicas[count - 1].ready_at > at:
        count -= 1
    return replicas[:count]
