"""What a broker shows of the tasks that a policy names as its `backlog`, and of their workers."""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class BacklogFlow:
    """What has become of the tasks that waited at the previous reading, `seconds` ago.

    A task that has come and gone in between is in neither count, so both flows are exact only if a listed task stayed.

    Args:
        seconds: 0 if the broker has repeated its previous figures.
        before: the tasks that were listed or prefetched then.
        still_listed: those of them that are still listed.
        still_prefetched: those of them that are prefetched now.
    """

    seconds: float
    before: int
    still_listed: int
    still_prefetched: int = 0

    @property
    def stayed(self) -> int:
        """Return how many tasks have waited for the whole time."""
        return self.still_listed + self.still_prefetched

    @property
    def departed(self) -> int:
        """Return how many of the earlier tasks have been started or removed."""
        return max(self.before - self.stayed, 0)


@dataclass(frozen=True, slots=True)
class BacklogView:
    """The sum over all the queues of a `backlog`. It states facts, and says which the broker does not show.

    Args:
        listed: the tasks that any worker could take now: those in the lists, and those that are due elsewhere.
        prefetched: the tasks that a worker has taken and not started, as far as the broker shows them.
        scheduled: the tasks that are not due yet.
        running: the tasks that run now; None if the broker does not show them.
        flow: None at the first reading, and while only the length is known.
        why_only_length: why the tasks cannot be followed through the list; empty if they can.
        oldest_wait_seconds: how long the oldest waiting task has waited at least; None if that is unknown.
        was_touched: whether a task may have come or gone since the previous reading; None if that is unknown.
        max_wait_seconds: how long it has waited at most; None if that is unknown, or if waiting tasks may be hidden.
        unseen_queues: the names of the queues of which this process has never seen a task, a worker or a declaration.
        stranded: the tasks that a worker took, and that no running worker holds. They do not count as waiting.
        awaiting_worker: the tasks that do not wait, and that only a running worker can return to the queue.
        is_scheduled_in_workers: whether running workers hold the scheduled tasks in their memory.
        running_includes_prefetched: whether the broker counts both alike, so that `prefetched` is 0.
        hides_running_tasks: whether this kind of queue never shows all running tasks.
        why_running_unknown: why `running` is missing or incomplete, although this kind of queue can show it.
        consuming_since: by instance, since when it takes tasks; None if the broker does not show which do.
        busy_instances: the instances that may run a task; None if the workers do not report that.
    """

    listed: int
    prefetched: int = 0
    scheduled: int = 0
    running: int | None = None
    flow: BacklogFlow | None = None
    why_only_length: str = ""
    oldest_wait_seconds: float | None = None
    was_touched: bool | None = None
    max_wait_seconds: float | None = None
    unseen_queues: tuple[str, ...] = ()
    stranded: int = 0
    awaiting_worker: int = 0
    is_scheduled_in_workers: bool = False
    running_includes_prefetched: bool = False
    hides_running_tasks: bool = False
    why_running_unknown: str = ""
    consuming_since: Mapping[str, float] | None = None
    busy_instances: tuple[str, ...] | None = None

    @property
    def waiting(self) -> int:
        """Return how many tasks could run now, and do not."""
        return self.listed + self.prefetched

    @property
    def arrived(self) -> int | None:
        """Return how many of the waiting tasks are new since the previous reading; None if that is unknown."""
        return None if self.flow is None else max(self.waiting - self.flow.stayed, 0)
