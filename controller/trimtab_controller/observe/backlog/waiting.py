"""Follow the tasks that wait under one key, from one reading to the next."""

from collections import deque
from dataclasses import dataclass
from math import inf
from typing import NamedTuple


@dataclass(frozen=True, slots=True)
class Waiting:
    """The tasks that wait under one key.

    Args:
        before: how many waited at the previous reading.
        stayed: how many of those still wait; None if that is unknown.
        oldest_seconds: how long the oldest has waited at least.
        why_unknown: why `stayed` is unknown.
        max_seconds: how long the oldest has waited at most; None if that is unknown.
    """

    count: int
    before: int = 0
    stayed: int | None = 0
    oldest_seconds: float = 0.0
    why_unknown: str = ""
    max_seconds: float | None = 0.0


class _Cohort(NamedTuple):
    """The tasks that were new at one reading, and still wait."""

    arrived_after: float
    seen_at: float
    size: int


class WaitTracker:
    """When the waiting tasks were first seen. It assumes that the oldest leave first."""

    def __init__(self) -> None:
        self.count = 0
        self._cohorts: deque[_Cohort] = deque()
        """Oldest first."""
        self._read_at = -inf

    def update(
        self, at: float, count: int, stayed: int | None, why_unknown: str = "", *, earlier_seconds: float = 0.0
    ) -> Waiting:
        """Record a reading at Unix time `at`. If `stayed` is unknown, every task may be new, or as old as any.

        Args:
            earlier_seconds: how long a new task may already have waited at the previous reading, under another key.
        """
        before = self.count
        arrived_after = self._read_at - earlier_seconds
        if stayed is not None:
            stayed = min(stayed, before, count)
        elif self._cohorts:
            arrived_after = min(arrived_after, self._cohorts[0].arrived_after)
        self._remove_oldest(before - (stayed or 0))
        if arrived := count - (stayed or 0):
            self._cohorts.append(_Cohort(arrived_after, at, arrived))
        self.count = count
        self._read_at = at
        if not self._cohorts:
            return Waiting(count, before, stayed, why_unknown=why_unknown)
        oldest = self._cohorts[0]
        max_seconds = None if oldest.arrived_after == -inf else max(at - oldest.arrived_after, 0.0)
        return Waiting(count, before, stayed, max(at - oldest.seen_at, 0.0), why_unknown, max_seconds)

    def _remove_oldest(self, departed: int) -> None:
        while departed > 0:
            cohort = self._cohorts.popleft()
            if cohort.size > departed:
                self._cohorts.appendleft(cohort._replace(size=cohort.size - departed))
            departed -= cohort.size
