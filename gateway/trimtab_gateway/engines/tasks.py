"""The work on an engine that has no open request: tasks whose submission was answered, and new sessions. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from math import inf
from statistics import median_low

from trimtab_gateway.capacity.record import Claims

TASK_SECONDS = 3.0
"""How long a task counts after its submission or a poll, at least. More also counts tasks that have long ended."""
SESSION_SECONDS = 10.0
"""How long a new session counts. With less, clients that connect together all get the same idle server."""
MAX_POLL_GAP_SECONDS = 60.0
"""A task that is polled less often than this counts only briefly after each poll."""
OVERDUE_FACTOR = 2.0
"""A poll is overdue after this multiple of the last gap. Less loses the tasks of clients that back off."""
POLL_GAPS = 16
"""The gaps between polls that are kept. More follow a change of clients later."""
REPORT_SECONDS = 10.0
"""How long a server's report of its queue applies."""
MAX_TASKS = 1000
"""Bounds the memory, and the time for counting."""


class _Session:
    """The key of a new session."""


class Tasks:
    """One engine's tasks, by its own report and by the polls of their clients. Times are monotonic.

    Args:
        claims: where to count the tasks that take slots, because the server refuses other work beside them.
    """

    def __init__(self, claims: Claims) -> None:
        self._seen: dict[Hashable, tuple[float, float]] = {}  # when each was last seen, and until when it counts
        self._poll_gaps: deque[float] = deque(maxlen=POLL_GAPS)
        self._followed = self._sessions_since_report = 0
        self._reported = 0.0
        self._reported_at = self._submitted_at = -inf
        self._claims = claims

    @property
    def count(self) -> float:
        """The load, in requests."""
        return max(self._reported, self._followed) if self._followed else self._reported

    def submitted(self, now: float) -> float:
        """Return the load without new sessions, which may never submit anything."""
        if not self.count:
            return 0.0
        followed = sum(until > now and not isinstance(key, _Session) for key, (_, until) in self._seen.items())
        return max(self._reported - self._sessions_since_report, followed)

    def record_submission(self, key: Hashable, now: float, *, is_blocking: bool = False) -> None:
        """Count a task that the server has accepted, until its first poll is overdue."""
        self._submitted_at = now
        self._claims.tasks += is_blocking
        usual_gap_seconds = median_low(self._poll_gaps) if self._poll_gaps else 0.0
        self._add(key, now, max(TASK_SECONDS, OVERDUE_FACTOR * usual_gap_seconds))

    def record_session(self, now: float) -> None:
        """Count a new session, whose work is yet to come."""
        self._sessions_since_report += 1
        self._add(_Session(), now, SESSION_SECONDS)

    def record_poll(self, key: Hashable, now: float) -> None:
        """Count a task until its next poll is overdue."""
        seen_at, _ = self._seen.get(key, (now, now))
        if seen_at < now:
            self._poll_gaps.append(now - seen_at)
        self._follow(key, now, max(TASK_SECONDS, OVERDUE_FACTOR * (now - seen_at)))

    def record_report(self, count: float, asked_at: float) -> None:
        """Take the server's own count. One that was asked for before the last submission may lack that."""
        self._reported_at = asked_at
        self._sessions_since_report = 0
        self._reported = count + (asked_at <= self._submitted_at)
        if not self._reported:
            self._claims.tasks = 0

    def refresh(self, now: float) -> None:
        """Drop what has expired. Call this regularly."""
        if now - max(self._reported_at, self._submitted_at) > REPORT_SECONDS:
            self._claims.tasks = 0
        if now - self._reported_at > REPORT_SECONDS:
            self._reported = 0.0
            self._sessions_since_report = 0
        if self._seen:
            self._seen = {key: times for key, times in self._seen.items() if now - times[0] < MAX_POLL_GAP_SECONDS}
            self._followed = sum(until > now for _, until in self._seen.values())

    def _add(self, key: Hashable, now: float, seconds: float) -> None:
        self._reported += 1  # until the next report
        self._follow(key, now, seconds)

    def _follow(self, key: Hashable, now: float, seconds: float) -> None:
        _, until = self._seen.pop(key, (now, now))
        self._followed += until <= now
        self._seen[key] = (now, now + seconds)
        if len(self._seen) > MAX_TASKS:
            del self._seen[next(iter(self._seen))]
