"""A discrete-event loop in virtual time."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any


class EventLoop:
    """A virtual clock and its pending events. Simultaneous events run in the order in which they were scheduled."""

    __slots__ = ("_events", "_order", "now")

    def __init__(self) -> None:
        self.now = 0.0
        self._events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = 0

    def call_at(self, when: float, action: Callable[..., None], *args: Any) -> None:
        """Schedule `action(*args)` at this time."""
        heappush(self._events, (when, self._order, action, args))
        self._order += 1

    def call_every(self, first: float, period: float, action: Callable[[], None]) -> None:
        """Schedule the action at `first`, and then once per period."""

        def again(when: float) -> None:
            action()
            self.call_at(when + period, again, when + period)

        self.call_at(first, again, first)

    def run_until(self, until: float) -> None:
        """Run all events up to and including this time."""
        events = self._events
        while events and events[0][0] <= until:
            self.now, _, action, args = heappop(events)
            action(*args)
        self.now = until
