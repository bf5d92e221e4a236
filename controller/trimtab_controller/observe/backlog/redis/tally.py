"""The replies of one reading of a backlog, and their sums. No I/O."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Any

from trimtab_common.errors import DependencyError
from trimtab_controller.model.backlog import BacklogFlow, BacklogView
from trimtab_controller.observe.backlog.redis.due_times import HashReading
from trimtab_controller.observe.backlog.redis.keys import QueueKeys
from trimtab_controller.observe.backlog.waiting import Waiting


class Read(Enum):
    """What a command asks about its key."""

    SIZE = auto()
    DUE = auto()
    DUE_BEFORE = auto()
    EXPIRED = auto()
    REGISTERED = auto()
    FOLLOW = auto()
    DUE_TIMES = auto()


type Request = tuple[Read, str]


@dataclass(slots=True)
class Tally:
    """One reading.

    Args:
        listed: the tasks that any worker could take, by key.
        with_prefetched_tasks: the names of the queues of which a worker holds a task.
        has_hidden_routes: whether a worker holds a task whose queue Redis refuses to show.
    """

    queues: Sequence[QueueKeys]
    replies: dict[Request, Any]
    refusals: dict[Request, DependencyError]
    listed: dict[str, Waiting] = field(default_factory=dict)
    prefetched: Waiting = field(default_factory=lambda: Waiting(0))
    scheduled: int = 0
    with_prefetched_tasks: set[str] = field(default_factory=set)
    has_hidden_routes: bool = False

    def size(self, key: str) -> int:
        """Return a key's size, or 0 if it cannot be read."""
        return int(self.replies.get((Read.SIZE, key), 0))

    def hash_reading(self, key: str) -> HashReading:
        """Return what the script has read of a hash. None runs for an empty one."""
        reply = self.replies.get((Read.DUE_TIMES, key))
        return HashReading() if reply is None else HashReading.parse(reply)

    def shows_use(self, queue: QueueKeys, lists: Iterable[str]) -> bool:
        """Return whether a queue with these lists has a task or a worker, or is registered."""
        task_keys = (*lists, queue.scheduled_set, queue.delayed_list, queue.delayed_hash)
        has_prefetched = bool(queue.prefetched_hash) and queue.name in self.with_prefetched_tasks
        has_task = has_prefetched or any(map(self.size, task_keys)) or self._count_taken(queue) > 0
        return has_task or bool(self.size(queue.worker_set) or self.replies.get((Read.REGISTERED, queue.main_list)))

    def count_consumers(self) -> int | None:
        """Return the worker processes, or None unless every queue shows them. Each is in all its queues' sets."""
        if any((Read.SIZE, queue.worker_set) not in self.replies for queue in self.queues):
            return None
        return max(self.size(queue.worker_set) for queue in self.queues)

    def summarize(self, seconds: float | None) -> BacklogView:
        """Add up a reading that is `seconds` after the previous one."""
        listed = self.listed.values()
        taken = sum(map(self._count_taken, self.queues))
        stranded = sum(map(self._count_expired, self.queues))
        view = BacklogView(
            listed=sum(part.count for part in listed),
            prefetched=self.prefetched.count,
            scheduled=self.scheduled,
            running=taken - stranded if all(map(self._shows_running, self.queues)) else None,
            why_only_length=next((part.why_unknown for part in listed if part.why_unknown), ""),
            max_wait_seconds=self._bound_wait(),
            stranded=stranded,
            awaiting_worker=taken,
            is_scheduled_in_workers=any(queue.has_countdowns for queue in self.queues),
            running_includes_prefetched=any(queue.unfinished_hash for queue in self.queues),
        )
        if seconds is None or seconds <= 0.0 or any(part.stayed is None for part in listed):
            return view if view.waiting else replace(view, oldest_wait_seconds=0.0)
        oldest_wait_seconds = max(part.oldest_seconds for part in (*listed, self.prefetched))
        flow = _measure_flow(self.listed, self.prefetched, seconds)
        return replace(view, flow=flow, oldest_wait_seconds=oldest_wait_seconds)

    def _shows_running(self, queue: QueueKeys) -> bool:
        return (Read.SIZE, queue.running_set or queue.unfinished_hash) in self.replies

    def _count_taken(self, queue: QueueKeys) -> int:
        """Return the tasks that a queue's own keys show as taken and not finished, also by a killed worker."""
        if queue.unfinished_hash:
            return max(self.size(queue.unfinished_hash) - self.size(queue.main_list), 0)
        return self.size(queue.running_set) + self._count_expired(queue)

    def _count_expired(self, queue: QueueKeys) -> int:
        return int(self.replies.get((Read.EXPIRED, queue.running_set), 0))

    def _bound_wait(self) -> float | None:
        """Return how long the oldest task has waited at most; None if that is unknown under any key."""
        bounds = [part.max_seconds for part in (*self.listed.values(), self.prefetched)]
        known = [bound for bound in bounds if bound is not None]
        return None if self.has_hidden_routes or len(known) < len(bounds) else max(known)


def _measure_flow(listed: Mapping[str, Waiting], prefetched: Waiting, seconds: float) -> BacklogFlow:
    """Return what has become of the tasks. One that has moved from a list to a worker's prefetch still waits."""
    listed_before = sum(part.before for part in listed.values())
    still_listed = sum(part.stayed or 0 for part in listed.values())
    still_prefetched = prefetched.stayed or 0
    if still_listed:  # then workers have only reached tasks that were listed before
        still_prefetched += min(prefetched.count - still_prefetched, listed_before - still_listed)
    return BacklogFlow(seconds, listed_before + prefetched.before, still_listed, still_prefetched)
