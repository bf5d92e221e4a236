"""A lower bound on the replica count with its reason, and what it is computed from."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from trimtab_controller.decide.replicas.measure.load import Load
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Reason
from trimtab_controller.model.replicas_state import CapacityModel


@dataclass(frozen=True, slots=True)
class Floor:
    """A minimum number of replicas, and why they are needed."""

    replicas: int
    reason: Reason


class Tick(NamedTuple):
    """What every floor may read."""

    view: ServiceView
    load: Load
    model: CapacityModel


def highest_floor(floors: Iterable[Floor | None]) -> Floor | None:
    """Return the floor with the most replicas, the first among equals, or None if there is none."""
    return max((f for f in floors if f is not None), key=lambda f: f.replicas, default=None)


def lowest_limit(limits: Iterable[Floor | None]) -> Floor | None:
    """Return the upper bound with the fewest replicas, the first among equals, or None if there is none."""
    return min((limit for limit in limits if limit is not None), key=lambda limit: limit.replicas, default=None)


def has_risen_with_replicas(before: float, after: float, growth: float) -> bool:
    """Return whether a figure has gained at least half of what it would have, had it grown by the replicas' factor."""
    return after - before >= before * (growth - 1.0) / 2.0 > 0.0


def seconds_with_more_than(view: ServiceView, replicas: int) -> float:
    """Return for how long more than this many replicas have been ready."""
    ready_times = sorted((member.seen and member.seen.ready_at) or 0.0 for member in view.serving)
    return view.now - ready_times[replicas] if len(ready_times) > replicas else 0.0
