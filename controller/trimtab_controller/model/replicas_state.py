"""What the replicas controller remembers. Losing it costs waiting time, never a replica."""

from __future__ import annotations

from dataclasses import dataclass, field, replace


@dataclass(frozen=True, slots=True)
class ArrivalsState:
    """What has arrived so far.

    Args:
        at: the last tick with data, seconds since the epoch.
        counted: by instance, how many requests had come to it; -1 while it shows nothing.
        total: requests that have come to all of them.
        totals: (instant, total) of the last minutes, oldest first.
        minutes: (instant, requests/s) once a minute for an hour, oldest first.
        full_at: from when on rates cover their whole window again, after a gap.
        due_starts: how many requests that can wait had been started; they are no arrivals.
    """

    at: float
    counted: dict[str, float] = field(default_factory=dict)
    total: float = 0.0
    totals: tuple[tuple[float, float], ...] = ()
    minutes: tuple[tuple[float, float], ...] = ()
    full_at: float = 0.0
    due_starts: int | None = None


@dataclass(frozen=True, slots=True)
class CapacityState:
    """What is known of one replica's work: tokens/s, or answers/s where a server does not tell tokens.

    Args:
        at: when it last learned.
        line: weighted sums for a straight line: the seconds of a token, over the answers that are written at once.
        length: tokens of an answer; 1 where answers are counted.
        held: the most work under which the SLO had room.
        usual: its mean over hours.
        cliff: the most that it may be given, as the SLO broke above; None where it never did.
        recent: (instant, work) of the last minutes, the most first.
        errors: the share of the requests that fail, a mean over hours: so many say nothing of the load.
        broken_at: when the SLO was last seen broken.
    """

    at: float
    line: tuple[float, float, float, float, float] = (0.0, 0.0, 0.0, 0.0, 0.0)
    length: float = 1.0
    held: float = 0.0
    usual: float = 0.0
    cliff: float | None = None
    recent: tuple[tuple[float, float], ...] = ()
    errors: float = 0.0
    broken_at: float = 0.0


@dataclass(frozen=True, slots=True)
class IdleState:
    """That nobody uses the service.

    Args:
        since: from when on, seconds since the epoch.
        seen_at: when fresh data last said so.
        told: in how many ticks in a row clients have been told to wait, so that it may go to sleep.
    """

    since: float
    seen_at: float
    told: int = 0


@dataclass(frozen=True, slots=True)
class SleepRecord:
    """A workload that Trimtab scaled to zero. It outlives the annotations of an HPA that is replaced or deleted.

    Args:
        policy: the key of the policy that scaled it.
        since: when, in RFC 3339.
        namespace: with `api`, `kind` and `name`, the workload.
        workload_uid: tells a recreated workload from the one that was scaled; empty if not known.
        wake_attempts: how many ticks in a row have planned to wake it.
    """

    policy: str
    since: str
    namespace: str
    api: str
    kind: str
    name: str
    workload_uid: str = ""
    wake_attempts: int = 0


@dataclass(frozen=True, slots=True)
class RecentDemandState:
    """(instant, requests/s) that arrived in the last minutes, the most first, and how many replicas are kept for them."""

    recent: tuple[tuple[float, float], ...] = ()
    kept: int = 0


@dataclass(frozen=True, slots=True)
class PodStartup:
    """One pod that came, and how long it took from its creation to ready."""

    uid: str
    created_at: float
    seconds: float


@dataclass(frozen=True, slots=True)
class CpuTargetState:
    """What is known of the HPA's CPU target, percent of the request. Losing it costs a day of watching.

    Args:
        percent: the target when last seen, at the instant `at`.
        since: when a target was first seen.
        moved_at: when it last moved; `lowered_at` likewise.
        room: seconds near the target with room below the SLO; each second without room takes many of them back.
        broken: seconds near the target over the SLO; the seconds that kept it take a few of them back.
    """

    percent: int | None = None
    at: float = 0.0
    since: float = 0.0
    moved_at: float | None = None
    lowered_at: float | None = None
    room: float = 0.0
    broken: float = 0.0


@dataclass(frozen=True, slots=True)
class ReplicasState:
    """Instants are seconds since the epoch.

    Args:
        sampled: whether a fresh sample of the service was ever seen.
        pressure_since: since when more replicas are wanted without a break.
        calm_since: since when fresh data say that nothing is wrong, without a break that lasts.
        whole_at: when no data were missing the last time.
        hpa_seen_at: when the HPA was first seen: nothing is lowered before the lowering time has passed since.
        hpa_min: minReplicas when last seen; likewise hpa_max.
        min_changed_at: when minReplicas was last seen to move; likewise max_changed_at. Taken from what the API server holds, not
            from what was planned, so that a failed write or a dry run costs no waiting time.
        zero_since: since when the workload is at 0 replicas; None while it is not.
        arrivals: None before there were any data.
        target: what one replica may be given; None before anything was served.
        needed: what was needed lately.
        warm_ups: the newest pods that came, oldest first.
        idle: None while somebody uses the service.
        asleep: set from the tick that scales the workload to zero until it runs again.
        cpu_target: what is known of the HPA's CPU target.
        requests_target: the target of its metric on running requests when last seen, and when it was last seen to move.
        pods_missing_since: since when the workload has had fewer pods than requested replicas; None while it has all.
        own_min: minReplicas when it was last seen with Trimtab's own value; None before the adoption. Likewise own_max.
    """

    sampled: bool = False
    pressure_since: float | None = None
    calm_since: float | None = None
    whole_at: float = 0.0
    hpa_seen_at: float | None = None
    hpa_min: int | None = None
    hpa_max: int | None = None
    min_changed_at: float | None = None
    max_changed_at: float | None = None
    zero_since: float | None = None
    arrivals: ArrivalsState | None = None
    target: CapacityState | None = None
    needed: RecentDemandState = field(default_factory=RecentDemandState)
    warm_ups: tuple[PodStartup, ...] = ()
    idle: IdleState | None = None
    asleep: SleepRecord | None = None
    cpu_target: CpuTargetState = field(default_factory=CpuTargetState)
    requests_target: int | None = None
    requests_moved_at: float | None = None
    pods_missing_since: float | None = None
    own_min: int | None = None
    own_max: int | None = None


def seeded_from_history(past: ReplicasState, now: ReplicasState) -> ReplicasState:
    """What was learned in the first minutes, with what the service's past tells (`controller/trimtab_controller/warm_start/seed.py`)."""
    came = now.arrivals or past.arrivals
    if came is not None and past.arrivals is not None:
        first = min((at for at, _ in came.minutes), default=came.at)
        came = replace(came, minutes=(*(m for m in past.arrivals.minutes if m[0] < first), *came.minutes))
    return replace(now, target=past.target, arrivals=came)
