"""What the rule for servers with slots remembers of the gateways' reports."""

from dataclasses import dataclass, fields
from operator import add, attrgetter

from trimtab_controller.model.traffic import TrafficTotals


@dataclass(frozen=True, slots=True)
class TrafficCounts:
    """The counts of a span of time. A span leaves out gaps in the data.

    Args:
        arrived: includes jobs from their submission, but not deferred ones.
        finished: the requests that have left a server, of which some have `failed`.
        opened: the growth of the open work.
        busy_seconds: the time of requests on the servers.
        slot_seconds: the same, without any wait in a server for one of its slots.
        replica_seconds: the time for which replicas were serving.
        served: the calls according to the servers' own metrics. A combined call counts once.
        completed_seconds: the whole time on a server of the requests that have succeeded.
        riders: see `TrafficTotals`, also for the two sums after it.
    """

    seconds: float = 0.0
    arrived: int = 0
    finished: int = 0
    failed: int = 0
    refused: int = 0
    late: int = 0
    opened: int = 0
    busy_seconds: float = 0.0
    slot_seconds: float = 0.0
    replica_seconds: float = 0.0
    served: float = 0.0
    completed_seconds: float = 0.0
    riders: int = 0
    shareable_seconds: float = 0.0
    response_seconds: float = 0.0

    @property
    def calls(self) -> int:
        """The finished requests as the servers count them."""
        return max(self.finished - self.riders, 0)

    @property
    def call_size(self) -> float:
        """The mean number of requests in a call."""
        return self.finished / max(self.calls, 1) if self.riders else 1.0

    def plus(self, other: TrafficCounts) -> TrafficCounts:
        """Return the sum of both counts."""
        return TrafficCounts(*map(add, _values(self), _values(other), strict=True))


_values = attrgetter(*(field.name for field in fields(TrafficCounts)))


@dataclass(frozen=True, slots=True)
class TrafficReading:
    """One tick's counters and gauges, from which the next tick computes its counts."""

    at: float
    totals: TrafficTotals
    queued: int = 0
    open_requests: int = 0
    due_starts: int = 0
    replicas: int = 0


@dataclass(frozen=True, slots=True)
class ReplicaSpeed:
    """What the replicas of one revision have been seen to do. Each figure is 0 until it is known.

    Args:
        request_seconds: how long a request holds a slot now; with unknown slots, a busy replica's time per request.
        fastest_seconds: the shortest mean time of requests on a server.
        peak_rps: the highest throughput of one replica.
        contended_at: when requests last slowed each other beyond the SLO, although each had a slot.
        changed_at: when the duration last changed clearly. Earlier requests no longer count towards it.
        cpu_cores: the CPU of the replicas that set these records; None if it is unknown.
    """

    request_seconds: float = 0.0
    fastest_seconds: float = 0.0
    peak_rps: float = 0.0
    contended_at: float | None = None
    revision: str | None = None
    changed_at: float | None = None
    cpu_cores: float | None = None


@dataclass(frozen=True, slots=True)
class SlotsState:
    """The state of the rule for servers with slots.

    Args:
        spans: the counts from several earlier ticks until `reading`, shortest first.
        slots: the last slots of a replica that the gateways reported; None if they have reported none.
        working_replicas: the replicas that served when a request last succeeded, or when nothing was open.
        complete_since: since when no data has been missing.
        needs: the sliding-window maximum of the replicas needed, as (time, replicas) pairs.
        surges: the same for surges whose replicas are kept in reserve.
    """

    reading: TrafficReading
    spans: tuple[TrafficCounts, ...] = ()
    slots: float | None = None
    speed: ReplicaSpeed = ReplicaSpeed()
    working_replicas: int = 0
    complete_since: float | None = None
    needs: tuple[tuple[float, float], ...] = ()
    surges: tuple[tuple[float, float], ...] = ()
