"""Tell the tasks that are due from those that are not, where the time is inside each task."""

import json
from collections.abc import Sequence
from datetime import UTC, datetime
from math import ceil
from typing import Any

from trimtab_controller.observe.backlog.redis.broker import SCRIPT, Command, as_text, read_script
from trimtab_controller.observe.backlog.waiting import Waiting, WaitTracker

HASH_DUE_TIMES = read_script("due_time", "hash_due_times")
LIST_DUE_TIMES = read_script("due_time", "list_due_times")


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


class HashTracker:
    """The state of a hash of tasks between readings.

    A hash that is too large for one reading is sampled. Each reading goes on where the last ended, so that every due
    task is found in the end.

    Args:
        queue_names: the queues whose tasks count, if the hash is shared; empty if all count.
    """

    def __init__(self, key: str, queue_names: Sequence[str] = ()) -> None:
        self._key = key
        self._endings = [f"{json.dumps(name)}]" for name in queue_names]
        self._cursor = "0"
        self._due_ids: set[str | bytes] | None = set()
        """None if the last reading was a sample."""
        self._waits = WaitTracker()

    def command(self, budget_bytes: int) -> Command:
        """Return the command whose reply `follow` takes."""
        return SCRIPT, HASH_DUE_TIMES, 1, self._key, budget_bytes, self._cursor, *self._endings

    def follow(self, at: float, reply: Sequence[Any]) -> tuple[Waiting, int]:
        """Record the script's reply, and return the tasks that are due, and how many are not."""
        cursor, size, read, tasks = reply
        self._cursor = as_text(cursor)
        due_ids = {task_id for task_id, due_time in tasks if is_due(due_time, at)}
        due = ceil(len(due_ids) * size / max(read, 1))
        not_due = ceil((len(tasks) - len(due_ids)) * size / max(read, 1))
        previous_ids = self._due_ids
        self._due_ids = due_ids if read == size else None
        if previous_ids is not None and self._due_ids is not None:
            return self._waits.update(at, due, len(due_ids & previous_ids)), not_due
        # Two samples have different tasks, so only the change in number is known, and no task's wait.
        before = self._waits.update(at, due, None).before
        return Waiting(due, before, stayed=min(due, before)), not_due
