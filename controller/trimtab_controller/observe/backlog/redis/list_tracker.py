"""Count the items that have stayed in a list, without knowing at which end they are pushed.

`follow_list.lua` finds the item that was newest at the previous reading. Everything behind it has stayed, and with the
two lengths that gives the arrivals and the departures.
"""

from collections.abc import Sequence
from itertools import batched
from math import inf
from typing import Any

from trimtab_controller.observe.backlog.redis.broker import SCRIPT, Command, as_text, read_script
from trimtab_controller.observe.backlog.waiting import Waiting, WaitTracker

FOLLOW_LIST = read_script("follow_list")
GONE = -1
NOT_SEARCHED = -2
DIGEST_LENGTH = 16
EQUAL_ITEMS_SECONDS = 600.0
"""How long a list is not followed after it had equal items. Shorter takes a lone new item for its equal predecessor."""

EQUAL_ITEMS = "the list has equal items, which cannot be told apart"
STACK = "the list is a stack: items are pushed and popped at the same end"
TOO_FAST = "more of the list has changed than one reading may search"


class ListTracker:
    """The state of one list between readings."""

    def __init__(self, key: str) -> None:
        self._key = key
        self._waits = WaitTracker()
        self._digests = ("", "")
        self._had_equal_items_at = -inf
        self._pushed_end: int | None = None
        self._popped_end: int | None = None
        self._is_fifo = False

    def command(self, budget_bytes: int) -> Command:
        """Return the command whose reply `follow` takes."""
        return SCRIPT, FOLLOW_LIST, 1, self._key, budget_bytes, self._waits.count, *self._digests

    def follow(self, at: float, reply: Sequence[Any], *, earlier_seconds: float = 0.0) -> Waiting:
        """Record the script's reply. `earlier_seconds` is that of `WaitTracker.update`."""
        stayed, why_unknown = self._count_stayed(at, reply)
        return self._waits.update(at, reply[0], stayed, why_unknown, earlier_seconds=earlier_seconds)

    def record_length(self, at: float, length: int, why: str, *, earlier_seconds: float = 0.0) -> Waiting:
        """Record a reading for which the script could not run."""
        self._digests = ("", "")
        return self._waits.update(at, length, None, why, earlier_seconds=earlier_seconds)

    def record_empty(self, at: float) -> Waiting:
        """Record that no task waits in the list."""
        return self.follow(at, (0, GONE, GONE, "", ""))

    def _count_stayed(self, at: float, reply: Sequence[Any]) -> tuple[int | None, str]:
        """Remember the list's ends, and return how many items have stayed, or None and why that is unknown."""
        length, *shifts = reply[:3]
        has_lost_track = self._waits.count > 0 and length > 0 and not any(self._digests)
        self._digests = as_text(reply[3]), as_text(reply[4])
        if any(map(_has_repetition, self._digests)):
            self._had_equal_items_at = at
        if at - self._had_equal_items_at < EQUAL_ITEMS_SECONDS:
            return None, EQUAL_ITEMS
        if has_lost_track:
            return None, ""
        if NOT_SEARCHED in shifts:
            return None, TOO_FAST
        stayed = 0
        if max(shifts) != GONE:
            self._learn_direction(length, shifts)
            stayed = length - max(shifts)
        if self._pushed_end is not None and self._pushed_end == self._popped_end and not self._is_fifo:
            return None, STACK
        return stayed, ""

    def _learn_direction(self, length: int, shifts: Sequence[int]) -> None:
        """Note the ends at which items have come and gone. At least one end's previous first item is still there."""
        end = shifts.index(max(shifts))
        other_end = 1 - end
        if shifts[end] > 0:
            self._pushed_end = end
        if shifts[other_end] != GONE:
            return
        self._popped_end = other_end
        if shifts[end] > 0:
            self._is_fifo = True  # for good, because stopping workers return tasks to the end that they pop
        elif length >= self._waits.count:
            self._pushed_end = other_end


def _has_repetition(digests: str) -> bool:
    """Return whether two of the joined digests are equal."""
    return len(set(batched(digests, DIGEST_LENGTH, strict=True))) < len(digests) // DIGEST_LENGTH
