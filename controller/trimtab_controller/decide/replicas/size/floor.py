"""A lower bound on the replica count with its reason, and what it is computed from."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.replicas.measure.load import Load
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import CapacityModel

UNPROVEN_GROWTH = 2
"""How far a fleet may multiply while no request succeeds. Higher serves long jobs sooner, and wastes more on a hang."""

MIN_UNPROVEN_REPLICAS = 4
"""The same for a fleet of one replica or none."""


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
    rules: Scaling
    warm_up_seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Floors:
    """The highest floor of each role.

    Args:
        scheduled: the user has asked for it, so it also applies to a stopped workload.
        overload: it applies whatever the demand.
        trial: the same, but `trimtab_desired_replicas` leaves it out.
        demand: it follows the arriving load, with its reserve, a standing queue and deferred jobs.
        scale_in: it only stops a scale-down, and never adds a replica.
    """

    scheduled: Floor | None
    overload: Floor | None
    trial: Floor | None = None
    demand: Floor | None
    scale_in: Floor | None

    @property
    def required(self) -> Floor | None:
        """Return the replicas that a schedule or an overload asks for."""
        return highest_floor((self.scheduled, self.overload))

    @property
    def highest(self) -> Floor | None:
        """Return the floor that sets minReplicas."""
        return highest_floor((self.required, self.trial, self.demand))


def highest_floor(floors: Iterable[Floor | None]) -> Floor | None:
    """Return the floor with the most replicas, the first among equals, or None if there is none."""
    return max((f for f in floors if f is not None), key=lambda f: f.replicas, default=None)


def lowest_limit(limits: Iterable[Floor | None]) -> Floor | None:
    """Return the upper bound with the fewest replicas, the first among equals, or None if there is none."""
    return min((limit for limit in limits if limit is not None), key=lambda limit: limit.replicas, default=None)


def with_lost_replicas(load: Load, floor: Floor | None) -> Floor | None:
    """Add a replica for each lost pod while the others are behind, but at most as many again, in case new ones fail."""
    if floor is None or not load.lost_replicas or not load.is_behind:
        return floor
    lost = min(load.lost_replicas, floor.replicas)
    return Floor(floor.replicas + lost, floor.reason.and_(Code.ReplacingLost(lost=lost)))


def has_risen_with_replicas(before: float, after: float, growth: float) -> bool:
    """Return whether a figure has gained at least half of what it would have, had it grown by the replicas' factor."""
    return after - before >= before * (growth - 1.0) / 2.0 > 0.0


def seconds_with_more_than(view: ServiceView, replicas: int) -> float:
    """Return for how long more than this many replicas have been ready."""
    ready_times = sorted((member.seen and member.seen.ready_at) or 0.0 for member in view.serving)
    return view.now - ready_times[replicas] if len(ready_times) > replicas else 0.0
