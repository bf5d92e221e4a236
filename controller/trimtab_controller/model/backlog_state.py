"""The state of the method that sizes workers by their backlog. Times are in seconds since the epoch."""

from dataclasses import dataclass, field
from math import ceil


@dataclass(frozen=True, slots=True)
class TaskCount:
    """A number of tasks, and the time in which they were counted."""

    tasks: float = 0.0
    seconds: float = 0.0

    @property
    def per_second(self) -> float:
        """Return their rate; 0 if nothing has been counted."""
        return self.tasks / self.seconds if self.seconds else 0.0


@dataclass(frozen=True, slots=True)
class BacklogRates:
    """What has been measured while tasks waited.

    Args:
        speed: the tasks that were started, in seconds of one replica. It outlasts the backlog.
        arrivals: those of the current backlog.
        last_arrived: those of its latest tick, including a batch.
        slots: the tasks that a full replica runs, or at least can; 0 if the broker has shown none.
        running: the mean of the running tasks while none has waited; None until a full fleet has shown the slots.
    """

    speed: TaskCount = TaskCount()
    arrivals: TaskCount = TaskCount()
    last_arrived: float = 0.0
    slots: float = 0.0
    running: float | None = None


@dataclass(frozen=True, slots=True)
class GrowthState:
    """What the current backlog has shown about whether replicas help.

    Args:
        working_replicas: the fleet that was last seen to take tasks, or to have no backlog.
        moved_at: when a task last left; None if none has during this backlog.
        grew_at: when a replica last became ready during it.
        sample: the latest departures, until they are enough to judge a fleet by.
        sample_replica_seconds: the time that all ready replicas have had for those.
        departures: the earlier samples, by their mean number of ready replicas.
        useful_replicas: set once added replicas have not raised that rate, which was at `judged_at`.
    """

    working_replicas: int
    moved_at: float | None = None
    grew_at: float | None = None
    sample: TaskCount = TaskCount()
    sample_replica_seconds: float = 0.0
    departures: dict[int, TaskCount] = field(default_factory=dict)
    useful_replicas: int | None = None
    judged_at: float = 0.0


@dataclass(frozen=True, slots=True)
class WorkerReserve:
    """The replicas that stay after late tasks, and the time by which their error budget is earned back."""

    replicas: int = 0
    until: float = 0.0


@dataclass(frozen=True, slots=True)
class BacklogState:
    """All that the method remembers.

    Args:
        lasting_size: the replicas that the arrivals need, without those for a backlog, and not rounded.
        sized_at: the last tick.
        ready: the consuming replicas in that tick.
        asked_replicas: what its backlog asked for. The policy's `steps` may take several ticks to get there.
        waiting: the tasks of that backlog; 0 if there was none.
        waiting_since: since when tasks have waited in every tick.
        needs: the sliding-window maximum of the replicas that were needed, as (time, replicas) pairs.
        readable_since: since when the backlog and the fleet have been read without a gap.
        all_ready_at: when no replica was last starting.
    """

    lasting_size: float
    sized_at: float
    growth: GrowthState
    ready: int
    asked_replicas: int = 0
    waiting: int = 0
    rates: BacklogRates = BacklogRates()
    waiting_since: float | None = None
    needs: tuple[tuple[float, float], ...] = ()
    readable_since: float | None = None
    all_ready_at: float = 0.0
    reserve: WorkerReserve = WorkerReserve()

    @property
    def lasting_replicas(self) -> int:
        """Return the lasting size in whole replicas."""
        return max(ceil(self.lasting_size), 1)
