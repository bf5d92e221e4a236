"""How long a service usually takes to answer on one route. This module is pure, and its times are monotonic."""

from math import inf

LATE_FACTOR = 4.0
"""A response is late after this multiple of the longest recent one. Less takes more large inputs for a hang."""
MIN_LATE_SECONDS = 60.0
"""No response is late before this time. Less takes a quick model's pause, such as a reload, for a hang."""
PERIOD_SECONDS = 3600.0
"""The longest response is remembered for one to two periods. Longer ones let a warm-up delay more reports."""
PERIOD_RESPONSES = 32
"""A period also has this many responses. With fewer, a service that is rarely used forgets its large inputs."""
MEAN_WEIGHT = 0.1
"""The weight of one response in the mean. More forgets a warm-up sooner, and makes the mean noisier."""


class ResponseTimes:
    """The recent successful responses on a route, starting with the first."""

    __slots__ = ("_earlier_longest", "_late_at", "_longest", "_mean", "_period_ends_at", "_responses")

    def __init__(self, seconds: float, now: float) -> None:
        self._longest = self._mean = seconds
        self._earlier_longest = 0.0
        self._late_at = -inf
        self._period_ends_at = now + PERIOD_SECONDS
        self._responses = 1

    @property
    def longest_seconds(self) -> float:
        """The time of the longest recent response."""
        return max(self._longest, self._earlier_longest)

    @property
    def usual_seconds(self) -> float:
        """A time within which nearly all responses come. Unlike the longest, it soon forgets an exception."""
        return min(self.longest_seconds, LATE_FACTOR * self._mean)

    def record(self, seconds: float, now: float) -> None:
        """Learn from a response. A late one may have ended a hang, so it counts only if it happens again."""
        if now - seconds < self._late_at:
            return
        if seconds > MIN_LATE_SECONDS and seconds > late_seconds(self.longest_seconds) and self._late_at == -inf:
            self._late_at = now
            return
        if now >= self._period_ends_at and self._responses >= PERIOD_RESPONSES:
            self._start_period(now)
        self._responses += 1
        self._longest = max(self._longest, seconds)
        self._mean += MEAN_WEIGHT * (seconds - self._mean)

    def _start_period(self, now: float) -> None:
        self._earlier_longest = self._longest
        self._longest = 0.0
        self._late_at = -inf
        self._period_ends_at = now + PERIOD_SECONDS
        self._responses = 0


def late_seconds(longest_seconds: float) -> float:
    """Return the time after which a response is late, given the longest that is expected."""
    return max(LATE_FACTOR * longest_seconds, MIN_LATE_SECONDS)
