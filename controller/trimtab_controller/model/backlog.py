"""What Redis alone shows of the tasks that a policy names as its `backlog`."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class BacklogFlow:
    """What has become of the tasks that waited at the previous reading, `seconds` ago.

    A task that has come and gone in between is in neither count, so both flows are exact only if a listed task stayed.

    Args:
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
    """The sum over all the queues of a `backlog`.

    Args:
        listed: the tasks that any worker could take now: those in the lists, and those that are due elsewhere.
        prefetched: the tasks that a worker has taken and not started, as far as the broker shows them.
        scheduled: the tasks that are not due yet.
        running: the tasks that run now; None if the broker does not show them.
        flow: None at the first reading, and while only the length is known.
        why_only_length: why the tasks cannot be followed through the list; empty if they can.
        oldest_wait_seconds: how long the oldest waiting task has waited at least; None if that is unknown.
        was_touched: whether a task may have come or gone since the previous reading; None if that is unknown.
        reporting_workers: if `running` is the sum of Celery's heartbeats, how many ready pods have sent one. The sum is
            complete only if all have. None if `running` does not depend on the workers' reports.
    """

    listed: int
    prefetched: int = 0
    scheduled: int = 0
    running: int | None = None
    flow: BacklogFlow | None = None
    why_only_length: str = ""
    oldest_wait_seconds: float | None = None
    was_touched: bool | None = None
    reporting_workers: int | None = None

    @property
    def waiting(self) -> int:
        """Return how many tasks could run now, and do not."""
        return self.listed + self.prefetched

    @property
    def arrived(self) -> int | None:
        """Return how many of the waiting tasks are new since the previous reading; None if that is unknown."""
        return None if self.flow is None else max(self.waiting - self.flow.stayed, 0)
