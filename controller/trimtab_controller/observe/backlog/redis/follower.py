"""Read one policy's backlog: count its keys, follow the tasks under each, and add them up.

The first round trip only counts. The second runs one script for each key that has tasks, so that an idle queue costs
almost nothing, and the keys may lie in different slots of a cluster.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Any

from trimtab_common.errors import DependencyError
from trimtab_controller.model.backlog import BacklogFlow, BacklogView
from trimtab_controller.observe.backlog.redis.broker import SCRIPT, Broker, Command
from trimtab_controller.observe.backlog.redis.due_times import LIST_DUE_TIMES, HashTracker, is_due
from trimtab_controller.observe.backlog.redis.keys import PLAIN, QueueKeys
from trimtab_controller.observe.backlog.redis.list_tracker import ListTracker
from trimtab_controller.observe.backlog.waiting import Waiting, WaitTracker

LISTS_BUDGET_BYTES = 2_000_000
"""What one reading may spend on following all lists. More follows faster queues, but blocks Redis for longer."""
DUE_TIMES_BUDGET_BYTES = 1_000_000
"""The same for reading due times. More counts larger numbers of prefetched and delayed tasks exactly."""


class Read(Enum):
    """What a command asks about its key."""

    SIZE = auto()
    DUE = auto()
    DUE_BEFORE = auto()
    FOLLOW = auto()
    DUE_TIMES = auto()


type Request = tuple[Read, str]


class UnreadableListError(Exception):
    """Redis refuses even the length of a queue's main list."""

    def __init__(self, queue: QueueKeys, cause: DependencyError) -> None:
        super().__init__(cause.message)
        self.queue = queue
        self.cause = cause


@dataclass(slots=True)
class Tally:
    """One reading.

    Args:
        listed: the tasks that any worker could take, by key.
    """

    replies: dict[Request, Any] = field(default_factory=dict)
    refusals: dict[Request, DependencyError] = field(default_factory=dict)
    listed: dict[str, Waiting] = field(default_factory=dict)
    prefetched: Waiting = field(default_factory=lambda: Waiting(0))
    scheduled: int = 0

    def size(self, key: str) -> int:
        """Return a key's size, or 0 if it cannot be read."""
        return int(self.replies.get((Read.SIZE, key), 0))


class BacklogFollower:
    """The state of one backlog between readings.

    Args:
        measures_flow: whether to follow the tasks through the lists. Without it, a reading only counts them.
    """

    def __init__(self, broker: Broker, queues: Sequence[QueueKeys], *, measures_flow: bool) -> None:
        self._broker = broker
        self._queues = queues
        self._measures_flow = measures_flow
        self._lists = {key: ListTracker(key) for queue in queues for key in queue.lists}
        self._scheduled = {queue.scheduled_set: WaitTracker() for queue in queues if queue.scheduled_set}
        self._hashes = {queue.delayed_hash: HashTracker(queue.delayed_hash) for queue in queues if queue.delayed_hash}
        sharing = [queue for queue in queues if queue.prefetched_hash]
        self._prefetched_key = sharing[0].prefetched_hash if sharing else ""
        if sharing:
            self._hashes[self._prefetched_key] = HashTracker(self._prefetched_key, [queue.name for queue in sharing])
        self._read_at: float | None = None

    def read(self, at: float) -> tuple[BacklogView, Tally]:
        """Read the backlog at Unix time `at`. Raises `UnreadableListError`, or `DependencyError` in an outage."""
        tally = Tally(*self._broker.run(self._plan_counts(at)))
        for queue in self._queues:
            if refusal := tally.refusals.get((Read.SIZE, queue.main_list)):
                raise UnreadableListError(queue, refusal)
        replies, refusals = self._broker.run(self._plan_scripts(tally))
        tally.replies |= replies
        tally.refusals |= refusals
        for queue in self._queues:
            self._add_lists(tally, queue, at)
            self._add_scheduled(tally, queue, at)
            self._add_delayed(tally, queue, at)
        if self._prefetched_key:
            tally.prefetched = self._follow_hash(tally, self._prefetched_key, at)
        seconds = None if self._read_at is None else at - self._read_at
        self._read_at = at
        return _summarize(tally, seconds, self._count_running(tally)), tally

    def find_refusal(self, tally: Tally) -> str:
        """Return why Redis has refused a read, if it has. A plain list need not have priority lists."""
        optional = {key for queue in self._queues if queue.framework == PLAIN for key in queue.priority_lists}
        return next((error.message for (_, key), error in tally.refusals.items() if key not in optional), "")

    def _plan_counts(self, at: float) -> dict[Request, Command]:
        """Return the first round trip's commands, in the order in which a task moves, so that none is missed."""
        commands: dict[Request, Command] = {}
        for queue in self._queues:
            if key := queue.scheduled_set:
                commands[Read.SIZE, key] = "ZCOUNT", key, "-inf", "+inf"
                commands[Read.DUE, key] = "ZCOUNT", key, "-inf", at
                commands[Read.DUE_BEFORE, key] = "ZCOUNT", key, "-inf", self._read_at or at
            if key := queue.delayed_hash:
                commands[Read.SIZE, queue.delayed_list] = "LLEN", queue.delayed_list
                commands[Read.SIZE, key] = "HLEN", key
            commands |= {(Read.SIZE, key): ("LLEN", key) for key in queue.lists}
            if key := queue.running_set:
                commands[Read.SIZE, key] = "ZCOUNT", key, at, "+inf"
            if key := queue.unfinished_hash or queue.prefetched_hash:
                commands[Read.SIZE, key] = "HLEN", key
        return commands

    def _plan_scripts(self, tally: Tally) -> dict[Request, Command]:
        """Return the commands of the second round trip, which share the budgets."""
        commands: dict[Request, Command] = {}
        if self._measures_flow:
            # With only empty lists, one still shows whether scripts are allowed.
            followed = [key for key in self._lists if tally.size(key)] or [self._queues[0].main_list]
            commands |= {
                (Read.FOLLOW, key): self._lists[key].command(LISTS_BUDGET_BYTES // len(followed)) for key in followed
            }
        hashes = [key for key in self._hashes if tally.size(key)]
        lists = [key for queue in self._queues if queue.has_countdowns for key in queue.lists if tally.size(key)]
        budget = DUE_TIMES_BUDGET_BYTES // max(len(hashes) + len(lists), 1)
        commands |= {(Read.DUE_TIMES, key): (SCRIPT, LIST_DUE_TIMES, 1, key, budget) for key in lists}
        commands |= {(Read.DUE_TIMES, key): self._hashes[key].command(budget) for key in hashes}
        return commands

    def _add_lists(self, tally: Tally, queue: QueueKeys, at: float) -> None:
        """Add a queue's lists. One that has only countdowns is scheduled work, and no demand yet."""
        for key in queue.lists:
            tracker = self._lists[key]
            due_times = tally.replies.get((Read.DUE_TIMES, key))
            if due_times and not any(is_due(due_time, at) for due_time in due_times):
                tally.scheduled += len(due_times)
                tally.listed[key] = tracker.record_empty(at)
            elif reply := tally.replies.get((Read.FOLLOW, key)):
                tally.listed[key] = tracker.follow(at, reply)
            elif refusal := tally.refusals.get((Read.FOLLOW, key)):
                why = f"Redis refuses the script that follows the list ({refusal.message})"
                tally.listed[key] = tracker.record_length(at, tally.size(key), why)
            elif tally.size(key):
                tally.listed[key] = tracker.record_length(at, tally.size(key), "")
            else:
                tally.listed[key] = tracker.record_empty(at)

    def _add_scheduled(self, tally: Tally, queue: QueueKeys, at: float) -> None:
        """Add a queue's sorted set of due times. Only a running worker moves a due task to the list."""
        if key := queue.scheduled_set:
            due = tally.replies.get((Read.DUE, key), 0)
            tally.listed[key] = self._scheduled[key].update(at, due, tally.replies.get((Read.DUE_BEFORE, key), 0))
            tally.scheduled += max(tally.size(key) - due, 0)

    def _add_delayed(self, tally: Tally, queue: QueueKeys, at: float) -> None:
        """Add a queue's delayed tasks. One whose time cannot be read counts as due, so that it wakes the service."""
        if key := queue.delayed_hash:
            due = self._follow_hash(tally, key, at)
            dated = tally.size(key) if (Read.DUE_TIMES, key) in tally.replies else 0
            undated = max(tally.size(queue.delayed_list) - dated, 0)
            tally.listed[key] = replace(due, count=due.count + undated)

    def _follow_hash(self, tally: Tally, key: str, at: float) -> Waiting:
        """Return a hash's due tasks, and add the others to the scheduled ones."""
        due, not_due = self._hashes[key].follow(at, tally.replies.get((Read.DUE_TIMES, key), ("0", 0, 0, ())))
        tally.scheduled += not_due
        return due

    def _count_running(self, tally: Tally) -> int | None:
        """Return the running tasks, or None unless the keys of every queue show them."""
        running = 0
        for queue in self._queues:
            key = queue.running_set or queue.unfinished_hash
            if (Read.SIZE, key) not in tally.replies:
                return None
            listed = tally.size(queue.main_list) if queue.unfinished_hash else 0
            running += max(tally.size(key) - listed, 0)
        return running


def _summarize(tally: Tally, seconds: float | None, running: int | None) -> BacklogView:
    """Add up a reading that is `seconds` after the previous one."""
    listed = tally.listed.values()
    view = BacklogView(
        listed=sum(part.count for part in listed),
        prefetched=tally.prefetched.count,
        scheduled=tally.scheduled,
        running=running,
        why_only_length=next((part.why_unknown for part in listed if part.why_unknown), ""),
    )
    if seconds is None or seconds <= 0.0 or any(part.stayed is None for part in listed):
        return view if view.waiting else replace(view, oldest_wait_seconds=0.0)
    oldest_wait_seconds = max(part.oldest_seconds for part in (*listed, tally.prefetched))
    flow = _measure_flow(tally.listed, tally.prefetched, seconds)
    return replace(view, flow=flow, oldest_wait_seconds=oldest_wait_seconds)


def _measure_flow(listed: Mapping[str, Waiting], prefetched: Waiting, seconds: float) -> BacklogFlow:
    """Return what has become of the tasks. One that has moved from a list to a worker's prefetch still waits."""
    listed_before = sum(part.before for part in listed.values())
    still_listed = sum(part.stayed or 0 for part in listed.values())
    still_prefetched = prefetched.stayed or 0
    if still_listed:  # then workers have only reached tasks that were listed before
        still_prefetched += min(prefetched.count - still_prefetched, listed_before - still_listed)
    return BacklogFlow(seconds, listed_before + prefetched.before, still_listed, still_prefetched)
