"""Follow the tasks that wait under one key, from one reading to the next."""

from collections import deque
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Waiting:
    """The tasks that wait under one key.

    Args:
        before: how many waited at the previous reading.
        stayed: how many of those still wait; None if that is unknown.
        oldest_seconds: how long the oldest has waited at least.
        why_unknown: why `stayed` is unknown.
    """

    count: int
    before: int = 0
    stayed: int | None = 0
    oldest_seconds: float = 0.0
    why_unknown: str = ""


class WaitTracker:
    """When the waiting tasks were first seen. It assumes that the oldest leave first, so a wait is a lower bound."""

    def __init__(self) -> None:
        self.count = 0
        self._cohorts: deque[tuple[float, int]] = deque()
        """The time of a reading, and how many of the tasks that were new then still wait. Oldest first."""

    def update(self, at: float, count: int, stayed: int | None, why_unknown: str = "") -> Waiting:
        """Record a reading at Unix time `at`. If `stayed` is unknown, every task counts as new."""
        before = self.count
        if stayed is not None:
            stayed = min(stayed, before, count)
        self._remove_oldest(before - (stayed or 0))
        if arrived := count - (stayed or 0):
            self._cohorts.append((at, arrived))
        self.count = count
        oldest_seconds = max(at - self._cohorts[0][0], 0.0) if self._cohorts else 0.0
        return Waiting(count, before, stayed, oldest_seconds, why_unknown)

    def _remove_oldest(self, departed: int) -> None:
        while departed > 0:
            seen_at, size = self._cohorts.popleft()
            if size > departed:
                self._cohorts.appendleft((seen_at, size - departed))
            departed -= size
