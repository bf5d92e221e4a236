"""Tell the tasks that are due from those that are not, where the time is inside each task."""

import json
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from math import ceil, inf, sqrt
from typing import Any, NamedTuple, Self

from trimtab_controller.observe.backlog.redis.broker import SCRIPT, Command, as_text, read_script
from trimtab_controller.observe.backlog.redis.routing import Route
from trimtab_controller.observe.backlog.waiting import Waiting

HASH_DUE_TIMES = read_script("due_time", "hash_due_times")
LIST_DUE_TIMES = read_script("due_time", "list_due_times")
STANDARD_ERRORS = 3.0
"""How far below a sample's estimate the due tasks are counted. Fewer lets a sample's noise add replicas."""


def is_due(due_time: str | bytes, at: float) -> bool:
    """Return whether a time in Unix milliseconds or ISO 8601 has come. A task without a readable time is due."""
    text = as_text(due_time)
    if text.isdecimal():
        return int(text) <= at * 1000
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return True
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() <= at


class HeldTask(NamedTuple):
    """A task in a hash. It has a route only if the hash is shared between queues."""

    id: str
    due_time: str
    route: Route | None


class HashReading(NamedTuple):
    """One reading of a hash of tasks. The default is that of an empty hash.

    Args:
        read: how many of its `size` entries were read, including those of other queues.
    """

    cursor: str = "0"
    size: int = 0
    read: int = 0
    tasks: Sequence[HeldTask] = ()

    @classmethod
    def parse(cls, reply: Sequence[Any]) -> Self:
        """Return the reading in a reply of `hash_due_times.lua`."""
        cursor, size, read, entries = reply
        routes = {text: _parse_route(text) for text in {text for _, _, text in entries}}
        tasks = [HeldTask(as_text(task_id), as_text(due_time), routes[text]) for task_id, due_time, text in entries]
        return cls(as_text(cursor), size, read, tasks)


class _Arrival(NamedTuple):
    """The times between which a task began to wait."""

    after: float
    seen_at: float


class HashTracker:
    """The state of a hash of tasks between readings. They may leave in any order, so each is followed by its id.

    A hash that is too large for one reading is sampled. Each reading goes on where the last ended, so that every due
    task is found in the end.

    Args:
        queue_names: the queues whose tasks count, if the hash is shared; empty if all count.
    """

    def __init__(self, key: str, queue_names: Sequence[str] = ()) -> None:
        self._key = key
        self._endings = [f"{json.dumps(name)}]" for name in queue_names]
        self._cursor = "0"
        self._count = 0
        self._arrivals: Mapping[str, _Arrival] = {}
        """Of the due tasks, by id."""
        self._complete_at = -inf
        """The time of the previous reading, if that has shown every task."""

    @property
    def due_since(self) -> tuple[float, ...]:
        """When each due task was first seen as such; empty after a sample."""
        return tuple(arrival.seen_at for arrival in self._arrivals.values())

    def command(self, budget_bytes: int) -> Command:
        """Return the command whose reply `HashReading.parse` takes."""
        return SCRIPT, HASH_DUE_TIMES, 1, self._key, budget_bytes, self._cursor, *self._endings

    def follow(self, at: float, reading: HashReading, *, earlier_seconds: float = 0.0) -> tuple[Waiting, int]:
        """Record a reading, and return the tasks that are due, and how many are not.

        Args:
            earlier_seconds: how long a new task may already have waited at the previous reading, under another key.
        """
        self._cursor = reading.cursor
        due_ids = [task.id for task in reading.tasks if is_due(task.due_time, at)]
        if reading.read == reading.size:
            return self._record_all(at, due_ids, earlier_seconds), len(reading.tasks) - len(due_ids)
        due = _bound_from_sample(len(due_ids), reading)
        total = ceil(len(reading.tasks) * reading.size / max(reading.read, 1))
        return self.record_count(due), max(total - due, 0)

    def record_count(self, due: int) -> Waiting:
        """Record a reading that has not shown every task, so that only the change in number is known, and no wait."""
        before = self._count
        self._count = due
        self._arrivals = {}
        self._complete_at = -inf
        return Waiting(due, before, stayed=min(due, before), max_seconds=None)

    def _record_all(self, at: float, due_ids: Sequence[str], earlier_seconds: float) -> Waiting:
        before = self._count
        knows_previous_ids = len(self._arrivals) == before
        stayed = len(self._arrivals.keys() & due_ids) if knows_previous_ids else min(len(due_ids), before)
        new = _Arrival(self._complete_at - earlier_seconds, at)
        self._arrivals = {task_id: self._arrivals.get(task_id, new) for task_id in due_ids}
        self._count = len(due_ids)
        self._complete_at = at
        oldest_seconds = max(at - min(self.due_since, default=at), 0.0)
        earliest = min((arrival.after for arrival in self._arrivals.values()), default=at)
        max_seconds = None if earliest == -inf else max(at - earliest, 0.0)
        return Waiting(self._count, before, stayed, oldest_seconds, max_seconds=max_seconds)


def _bound_from_sample(found: int, reading: HashReading) -> int:
    """Return a lower bound of a hash's due tasks. A few that are `found` in a sample prove only themselves."""
    if not found:
        return 0
    standard_error = sqrt(found * (1.0 - found / reading.read))
    return max(found, ceil((found - STANDARD_ERRORS * standard_error) * reading.size / reading.read))


def _parse_route(text: str | bytes) -> Route | None:
    """Return the route in the end of an entry, which is `"EXCHANGE", "KEY"]`; None for any other text."""
    try:
        return Route(*json.loads(f"[{as_text(text)}"))
    except ValueError:
        return None
