"""What is remembered of an autoscaler's bounds and targets."""

from dataclasses import dataclass, field
from typing import Annotated

from trimtab_controller.model.stored_name import stored_as


@dataclass(frozen=True, slots=True)
class CpuTargetState:
    """The evidence about the HPA's CPU target. Losing it costs a day of observation.

    Args:
        percent: the target as last seen, at time `at`.
        since: when a target was first seen.
        moved_at: when it last changed.
        lowered_at: when it was last lowered.
        headroom_seconds: time near the target with latency headroom, reduced sharply by time without.
        violation_seconds: time near the target in violation of the SLO, reduced slowly by time within it.
    """

    percent: int | None = None
    at: float = 0.0
    since: float = 0.0
    moved_at: float | None = None
    lowered_at: float | None = None
    headroom_seconds: Annotated[float, stored_as("room")] = 0.0
    violation_seconds: Annotated[float, stored_as("broken")] = 0.0


@dataclass(frozen=True, slots=True)
class ResizeRecord:
    """The last direct scale-down: when it was planned, from how many replicas, and for which time in a row."""

    at: float
    replicas: int
    attempts: int


@dataclass(frozen=True, slots=True)
class FleetSize:
    """The replicas that a workload had from a time on, and how many of them were wanted."""

    since: float
    replicas: int
    wanted: int


@dataclass(frozen=True)
class HpaRecord:
    """What the HPA had, and when it changed.

    Args:
        hpa_seen_at: when the HPA was first seen. Nothing is lowered for one cooldown after that.
        hpa_min: minReplicas as last seen; likewise `hpa_max`.
        min_changed_at: when minReplicas was last seen to change; likewise `max_changed_at`. It comes from the API
            server, so that a failed write or a dry run starts no cooldown.
        own_min: minReplicas when it last had Trimtab's own value; None before the adoption. Likewise `own_max`.
        requests_target: the target on running requests as last seen, which changed at `requests_moved_at`.
        fleet_sizes: the recent changes, oldest first; empty unless an HPA that Trimtab created has a `behavior`.
        desired_replicas: the last value of `trimtab_desired_replicas`.
    """

    hpa_seen_at: float | None = None
    hpa_min: int | None = None
    hpa_max: int | None = None
    min_changed_at: float | None = None
    max_changed_at: float | None = None
    own_min: int | None = None
    own_max: int | None = None
    cpu_target: CpuTargetState = field(default_factory=CpuTargetState)
    requests_target: int | None = None
    requests_moved_at: float | None = None
    resize: ResizeRecord | None = None
    fleet_sizes: tuple[FleetSize, ...] = ()
    desired_replicas: int | None = None
