"""Decides when the picker is past its ceiling, from the time that requests wait for it. This module is pure.

As in CoDel, only a standing queue counts: one request that does not wait shows that a pause or a burst is over.
"""

from math import inf

MAX_WAIT_SECONDS = 0.1
"""The wait for the picker that is tolerated. A lower one gives up cache-aware routing in smaller bursts."""
STANDING_SECONDS = 0.05
"""How long all requests must wait longer than that. The backlog grows meanwhile."""
LONG_WAIT_SECONDS = 0.25
"""A wait that needs no such confirmation. A throttled picker runs in short slices, and would notice too late."""
STANDING_REQUESTS = 8
"""How many requests in a row must wait too long. Fewer show only a busy machine."""
FIRST_PERIOD_SECONDS = 2.0
"""How long an overload is assumed to last. The picker then sees few requests, so only another try can tell."""
PERIOD_GROWTH = 4
"""The factor for the period after a try that has failed. Each try delays requests for a moment."""
MAX_PERIOD_SECONDS = 32.0
"""The longest time for which the picker may stay aside after an overload has ended."""


class Overload:
    """The periods in which the picker cannot keep up."""

    def __init__(self) -> None:
        self._late_since = inf
        self._late_requests = 0
        self._period_seconds = FIRST_PERIOD_SECONDS
        self._ends_at = -inf

    def is_active(self, now: float) -> bool:
        """Return whether the picker counts as overloaded."""
        return now < self._ends_at

    @property
    def may_be_burst(self) -> bool:
        """Whether the last overload has yet to outlast its first period."""
        return self._period_seconds == FIRST_PERIOD_SECONDS

    def record_wait(self, seconds: float, now: float) -> bool:
        """Note how long a request has waited for the picker, and return whether that begins a period."""
        if seconds <= MAX_WAIT_SECONDS or self.is_active(now):
            self._late_since = inf
            self._late_requests = 0
            return False
        self._late_since = min(self._late_since, now)
        self._late_requests += 1
        is_standing = now - self._late_since >= STANDING_SECONDS or seconds > LONG_WAIT_SECONDS
        if self._late_requests < STANDING_REQUESTS or not is_standing:
            return False
        has_recovered = now - self._ends_at > self._period_seconds
        longer_seconds = min(PERIOD_GROWTH * self._period_seconds, MAX_PERIOD_SECONDS)
        self._period_seconds = FIRST_PERIOD_SECONDS if has_recovered else longer_seconds
        self._ends_at = now + self._period_seconds
        self._late_since = inf
        self._late_requests = 0
        return True
