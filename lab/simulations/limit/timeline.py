"""Virtual time, without the cost of an asyncio loop."""

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import Any

EPOCH = 1_800_000_000.0
"""The Unix time at which each scene starts."""


class Timeline:
    """Calls functions in the order of their times, which are seconds since the scene's start."""

    def __init__(self) -> None:
        self.now = 0.0
        self._events: list[tuple[float, int, Callable[[Any], None], Any]] = []
        self._order = count()

    def call_later[T](self, seconds: float, callback: Callable[[T], None], argument: T) -> None:
        """Schedule a call."""
        heappush(self._events, (self.now + seconds, next(self._order), callback, argument))

    def run_until(self, end: float) -> None:
        """Make the calls that are due by a time."""
        events = self._events
        while events and events[0][0] <= end:
            self.now, _, callback, argument = heappop(events)
            callback(argument)
        self.now = end
