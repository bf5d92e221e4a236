"""Read one policy's backlog: count its keys, follow the tasks under each, and add them up.

One round trip only counts. The next runs one script for each key that has tasks, so that an idle queue costs almost
nothing, and the keys may lie in different slots of a cluster.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import NamedTuple

from trimtab_common.errors import DependencyError
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.worker_reports import WorkerReports
from trimtab_controller.observe.backlog.redis.broker import SCRIPT, Broker, Command, describe_refusal, is_wrong_type
from trimtab_controller.observe.backlog.redis.due_times import LIST_DUE_TIMES, HashReading, HashTracker, is_due
from trimtab_controller.observe.backlog.redis.keys import QueueKeys
from trimtab_controller.observe.backlog.redis.list_tracker import ListTracker
from trimtab_controller.observe.backlog.redis.routing import Routing
from trimtab_controller.observe.backlog.redis.tally import Read, Request, Tally
from trimtab_controller.observe.backlog.waiting import Waiting, WaitTracker

LISTS_BUDGET_BYTES = 2_000_000
"""What one reading may spend on following all lists. More follows faster queues, but blocks Redis for longer."""
DUE_TIMES_BUDGET_BYTES = 1_000_000
"""The same for reading due times. More counts larger numbers of prefetched and delayed tasks exactly."""
HIDDEN = Waiting(0, max_seconds=None)
"""The tasks under a key that Redis refuses to show."""


class UnreadableListError(Exception):
    """Redis refuses even the length of a queue's main list."""

    def __init__(self, queue: QueueKeys, cause: DependencyError) -> None:
        super().__init__(cause.message)
        self.queue = queue
        self.cause = cause


class BacklogReading(NamedTuple):
    """What the keys show at one reading.

    Args:
        lists: each queue's lists that could be read.
        in_use: the queues that have a task, a worker or a declaration.
        refusal: why Redis has refused a read that a wider ACL may allow; empty if it has not.
    """

    view: BacklogView
    workers: WorkerReports
    lists: Mapping[QueueKeys, Sequence[str]]
    in_use: set[QueueKeys]
    refusal: str


class BacklogFollower:
    """The state of one backlog between readings.

    Args:
        measures_flow: whether to follow the tasks through the lists. Without it, a reading only counts them.
    """

    def __init__(self, broker: Broker, queues: Sequence[QueueKeys], *, measures_flow: bool) -> None:
        self._broker = broker
        self._queues = queues
        self._measures_flow = measures_flow
        self._routing = Routing(broker, queues)
        self._owners: dict[str, QueueKeys] = {}
        """The queue of each list from which workers take tasks."""
        self._lists: dict[str, ListTracker] = {}
        self._scheduled = {queue.scheduled_set: WaitTracker() for queue in queues if queue.scheduled_set}
        self._hashes = {queue.delayed_hash: HashTracker(queue.delayed_hash) for queue in queues if queue.delayed_hash}
        sharing = [queue for queue in queues if queue.prefetched_hash]
        self._prefetched_key = sharing[0].prefetched_hash if sharing else ""
        if sharing:
            self._hashes[self._prefetched_key] = HashTracker(self._prefetched_key, [queue.name for queue in sharing])
        self._read_at: float | None = None
        self._previous: Mapping[str, Waiting] = {}

    def read(self, at: float) -> BacklogReading:
        """Read the backlog at Unix time `at`. Raises `UnreadableListError`, or `DependencyError` in an outage."""
        self._find_lists(at)
        tally = Tally(self._queues, *self._broker.run(self._plan_counts(at)))
        for queue in self._queues:
            if refusal := tally.refusals.get((Read.SIZE, queue.main_list)):
                raise UnreadableListError(queue, refusal)
        replies, refusals = self._broker.run(self._plan_scripts(tally))
        tally.replies |= replies
        tally.refusals |= refusals
        held = self._keep_own_prefetched(tally)
        for queue in self._queues:
            self._add_scheduled(tally, queue, at)
            self._add_delayed(tally, queue, at)
        for key in self._lists:
            tally.listed[key] = self._follow_list(tally, key, at)
        if self._prefetched_key:
            earlier_seconds = self._bound_earlier_wait(tally, self._lists)
            tally.prefetched = self._follow_hash(tally, self._prefetched_key, held, at, earlier_seconds)
        seconds = None if self._read_at is None else at - self._read_at
        self._read_at = at
        self._previous = tally.listed
        return self._conclude(tally, seconds)

    def _find_lists(self, at: float) -> None:
        """Bring the lists up to date, because a Celery queue's depend on its separator."""
        self._routing.refresh(at)
        self._owners = {queue.main_list: queue for queue in self._queues}
        for queue in self._queues:
            for key in (*queue.optional_lists, *self._routing.priority_lists(queue)):
                self._owners.setdefault(key, queue)
        self._lists = {key: self._lists.get(key) or ListTracker(key) for key in self._owners}

    def _plan_counts(self, at: float) -> dict[Request, Command]:
        """Return the commands that only count, in the order in which a task moves, so that none is missed."""
        commands: dict[Request, Command] = {}
        for queue in self._queues:
            if key := queue.scheduled_set:
                commands[Read.SIZE, key] = "ZCOUNT", key, "-inf", "+inf"
                commands[Read.DUE, key] = "ZCOUNT", key, "-inf", at
                commands[Read.DUE_BEFORE, key] = "ZCOUNT", key, "-inf", self._read_at or at
            if key := queue.delayed_hash:
                commands[Read.SIZE, queue.delayed_list] = "LLEN", queue.delayed_list
                commands[Read.SIZE, key] = "HLEN", key
        commands |= {(Read.SIZE, key): ("LLEN", key) for key in self._lists}
        for queue in self._queues:
            if key := queue.running_set:
                commands[Read.SIZE, key] = "ZCOUNT", key, at, "+inf"
                commands[Read.EXPIRED, key] = "ZCOUNT", key, "-inf", f"({at}"
            if key := queue.unfinished_hash or queue.prefetched_hash:
                commands[Read.SIZE, key] = "HLEN", key
            if queue.worker_set and self._measures_flow:
                commands[Read.SIZE, queue.worker_set] = "SCARD", queue.worker_set
            if queue.registry and self._measures_flow:
                commands[Read.REGISTERED, queue.main_list] = "SISMEMBER", queue.registry, queue.main_list
        return commands

    def _plan_scripts(self, tally: Tally) -> dict[Request, Command]:
        """Return the scripts for the keys that have tasks. They share the budgets."""
        commands: dict[Request, Command] = {}
        filled = [key for key in self._lists if tally.size(key)]
        if self._measures_flow:
            # With only empty lists, one still shows whether scripts are allowed.
            followed = filled or [self._queues[0].main_list]
            commands |= {
                (Read.FOLLOW, key): self._lists[key].command(LISTS_BUDGET_BYTES // len(followed)) for key in followed
            }
        hashes = [key for key in self._hashes if tally.size(key)]
        lists = [key for key in filled if self._owners[key].has_countdowns]
        budget = DUE_TIMES_BUDGET_BYTES // max(len(hashes) + len(lists), 1)
        commands |= {(Read.DUE_TIMES, key): (SCRIPT, LIST_DUE_TIMES, 1, key, budget) for key in lists}
        commands |= {(Read.DUE_TIMES, key): self._hashes[key].command(budget) for key in hashes}
        return commands

    def _keep_own_prefetched(self, tally: Tally) -> HashReading:
        """Return the reading of the shared hash without the tasks of other queues, and note whose tasks it has."""
        reading = tally.hash_reading(self._prefetched_key)
        destinations = self._routing.resolve({task.route for task in reading.tasks if task.route})
        tally.has_hidden_routes = None in destinations.values()
        tally.with_prefetched_tasks = {name for names in destinations.values() for name in names or ()}
        return reading._replace(tasks=[task for task in reading.tasks if task.route and destinations[task.route]])

    def _add_scheduled(self, tally: Tally, queue: QueueKeys, at: float) -> None:
        """Add a queue's sorted set of due times. Only a running worker moves a due task to the list."""
        if not (key := queue.scheduled_set):
            return
        due = tally.replies.get((Read.DUE, key))
        if due is None:
            tally.listed[key] = HIDDEN
            return
        tally.listed[key] = self._scheduled[key].update(at, due, tally.replies.get((Read.DUE_BEFORE, key), 0))
        tally.scheduled += max(tally.size(key) - due, 0)

    def _add_delayed(self, tally: Tally, queue: QueueKeys, at: float) -> None:
        """Add a queue's delayed tasks. One whose time cannot be read counts as due, so that it wakes the service."""
        if key := queue.delayed_hash:
            reading = tally.hash_reading(key)
            due = self._follow_hash(tally, key, reading, at)
            dated = tally.size(key) if (Read.DUE_TIMES, key) in tally.replies else 0
            undated = max(tally.size(queue.delayed_list) - dated, 0)
            tally.listed[key] = replace(due, count=due.count + undated, max_seconds=None) if undated else due

    def _follow_list(self, tally: Tally, key: str, at: float) -> Waiting:
        """Return the tasks that wait in a list. One that has only countdowns is scheduled work, and no demand yet."""
        tracker = self._lists[key]
        queue = self._owners[key]
        if refusal := tally.refusals.get((Read.SIZE, key)):
            return Waiting(0) if is_wrong_type(refusal) or key in queue.optional_lists else HIDDEN
        due_times = tally.replies.get((Read.DUE_TIMES, key))
        if due_times and not any(is_due(due_time, at) for due_time in due_times):
            tally.scheduled += len(due_times)
            return tracker.record_empty(at)
        earlier_seconds = self._bound_earlier_wait(tally, (queue.scheduled_set, queue.delayed_hash))
        if reply := tally.replies.get((Read.FOLLOW, key)):
            return tracker.follow(at, reply, earlier_seconds=earlier_seconds)
        refusal = tally.refusals.get((Read.FOLLOW, key))
        if not refusal and not tally.size(key):
            return tracker.record_empty(at)
        why = f"Redis refuses the script that follows the list ({refusal.message})" if refusal else ""
        return tracker.record_length(at, tally.size(key), why, earlier_seconds=earlier_seconds)

    def _follow_hash(
        self, tally: Tally, key: str, reading: HashReading, at: float, earlier_seconds: float = 0.0
    ) -> Waiting:
        """Return a hash's due tasks, and add the others to the scheduled ones."""
        if tally.refusals.keys() & {(Read.SIZE, key), (Read.DUE_TIMES, key)}:
            return self._hashes[key].record_count(0)
        due, not_due = self._hashes[key].follow(at, reading, earlier_seconds=earlier_seconds)
        tally.scheduled += not_due
        return due

    def _bound_earlier_wait(self, tally: Tally, keys: Iterable[str]) -> float:
        """Return how long a task that has left one of these keys had waited there at the previous reading, at most."""
        left = [key for key in keys if key in self._previous and _may_have_departures(tally.listed[key])]
        bounds = [self._previous[key].max_seconds for key in left]
        return max((inf if bound is None else bound for bound in bounds), default=0.0)

    def _conclude(self, tally: Tally, seconds: float | None) -> BacklogReading:
        """Return the result of a reading that is `seconds` after the previous one."""
        lists: dict[QueueKeys, list[str]] = {queue: [] for queue in self._queues}
        for key, queue in self._owners.items():
            if (Read.SIZE, key) in tally.replies:
                lists[queue].append(key)
        in_use = {queue for queue in lists if self._routing.is_declared(queue) or tally.shows_use(queue, lists[queue])}
        optional = {key for queue in self._queues for key in queue.optional_lists}
        refusal = describe_refusal(error for (_, key), error in tally.refusals.items() if key not in optional)
        prefetched_since = self._hashes[self._prefetched_key].due_since if self._prefetched_key else ()
        workers = WorkerReports(consumers=tally.count_consumers(), prefetched_since=prefetched_since)
        return BacklogReading(tally.summarize(seconds), workers, lists, in_use, refusal or self._routing.refusal)


def _may_have_departures(tasks: Waiting) -> bool:
    return (tasks.stayed or 0) < tasks.before
