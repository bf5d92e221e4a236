"""Finds the routes whose event streams or WebSockets leave no slot for work. This module is pure."""

from __future__ import annotations

from typing import NamedTuple

IDLE_SECONDS = 5.0
"""A stream that stays open this long may be idle. Less also names routes that stream a model's output."""


class OpenStream(NamedTuple):
    """A stream's route, and the monotonic time of its response's headers."""

    route: str
    opened_at: float


class OpenStreams(dict[str, OpenStream]):
    """The streams of one service's unlisted GET routes that hold a stated slot, by request id."""

    def find_blocking_routes(self, slots: float, now: float) -> set[str]:
        """Return the routes of the long streams, if those hold all slots."""
        routes = [stream.route for stream in self.values() if now - stream.opened_at >= IDLE_SECONDS]
        return set(routes) if len(routes) >= slots else set()
