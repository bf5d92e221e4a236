"""A service's past played again: what a scaler would have run, a minute at a time. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import isnan

from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.capacity_fit import Backlog, Capacity, unexplained
from trimtab_controller.replay.timeline import History

HALF = 0.5
"""So likely, a minute counts as broken."""


@dataclass(frozen=True, slots=True)
class Replica:
    """One that is asked for, and from when on it serves."""

    name: str
    created_at: float
    ready_at: float


@dataclass(frozen=True, slots=True)
class Seeing:
    """What can be known at an instant.

    Args:
        load: requests/s that came in the last whole minute.
        broke: whether the SLO did in it.
        left: work that was not done by its end, in seconds of one replica.
        replicas: the oldest first.
        ready: those of them that serve.
    """

    at: float
    load: float
    broke: bool
    left: float
    replicas: Sequence[Replica]
    ready: Sequence[Replica]


Scaler = Callable[[Seeing], int]
"""How many replicas to ask for from now on."""


@dataclass(frozen=True, slots=True)
class Run:
    """What ran in each minute, and what became of the SLO.

    Args:
        replicas: asked for, so those that start cost too.
        over: how likely the SLO broke, 1 or 0 where it was seen; None where it is not known.
        serving: those of the replicas that served, where it was played.
    """

    replicas: tuple[float, ...]
    over: tuple[float | None, ...]
    serving: tuple[float, ...] = ()

    @property
    def hours(self) -> float:
        """Replica-hours."""
        return sum(count for count in self.replicas if not isnan(count)) * MINUTE / 3600.0

    @property
    def minutes_over(self) -> int:
        """Those in which the SLO broke."""
        return round(sum(one for one in self.over if one is not None))

    @property
    def minutes_unknown(self) -> int:
        """Those of which it is not known."""
        return sum(one is None for one in self.over)

    def part(self, first: int, last: int) -> Run:
        """Some of its minutes."""
        return Run(self.replicas[first:last], self.over[first:last], self.serving[first:last])


def play(history: History, capacity: Capacity, warm_up: float, scaler: Scaler) -> Run:
    """What the scaler makes of the load that came, from the replicas that ran at first."""
    first = next((int(count) for count in history.ran if not isnan(count) and count >= 1.0), 1)
    since = history.begins - 86400.0
    replicas = [Replica(f"replay-{n}", since, since + warm_up) for n in range(first)]
    made, last, asked, serving, over = first, 0.0, list[float](), list[float](), list[float | None]()
    backlog, otherwise = Backlog(capacity), unexplained(capacity, history)
    for minute, load in enumerate(history.load):
        ends = float(history.begins + MINUTE * minute)
        at = ends - MINUTE
        if over and not isnan(load):
            broke = (over[-1] or 0.0) > HALF
            count = max(1, scaler(Seeing(at, last, broke, backlog.left, replicas, _ready(replicas, at))))
            while len(replicas) < count:
                replicas.append(Replica(f"replay-{made}", at, at + warm_up))
                made += 1
            del replicas[count:]
        whole = len(_ready(replicas, at))
        served = whole + sum(max(0.0, ends - one.ready_at) for one in replicas[whole:]) / MINUTE
        asked.append(float(len(replicas)))
        serving.append(served)
        chance = backlog.after(load, served)
        if minute in otherwise and chance is not None:  # its cause is not known, so more replicas may not help
            chance = 1.0 if served <= history.ready[minute] else None
        over.append(chance)
        last = last if isnan(load) else load
    return Run(tuple(asked), tuple(over), tuple(serving))


def _ready(replicas: Sequence[Replica], at: float) -> Sequence[Replica]:
    """Those that serve then; the oldest always does."""
    count = len(replicas)
    while count > 1 and replicas[count - 1].ready_at > at:
        count -= 1
    return replicas[:count]
