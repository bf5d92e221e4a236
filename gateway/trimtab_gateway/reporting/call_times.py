"""Estimates how much of a server's time larger calls would save. This module is pure.

    seconds of a call = overhead + members x seconds per member
    shareable seconds = overhead x share of the calls that find members x (1 - mean size / reachable size)

Long inputs take longer and form smaller calls, so one line through all calls would show a gain that does not exist.
Each route, model and power of two of the body's size therefore has its own line.
"""

from math import sqrt
from typing import NamedTuple

from trimtab_gateway.request.headers import Request

MEMORY_CALLS = 500
"""About this many of the latest calls make up a line. More are less noisy, and follow a new revision later."""
MIN_CALLS = 10
"""Fewer calls cannot show how uncertain their line is."""
SLOPE_DEVIATIONS = 2.0
"""The standard errors that are added to the time per member. Fewer take noise for a gain, and remove replicas."""
REACHABLE_SHARE = 0.75
"""The mean call may grow to this part of the learned size, which reflects the server's cost and every limit. The rest
absorbs bursts. More saves replicas where calls are mostly overhead, and leaves less room for a rise.
"""
MAX_LINES = 256
"""Bounds the memory, since clients choose the paths and the models."""


class CallTiming(NamedTuple):
    """A call's time without its checks, and the members that the gateway has learned to allow in such a call."""

    seconds: float
    max_members: int = 1


class _Line:
    """A least-squares fit that gradually forgets old calls."""

    def __init__(self) -> None:
        self._calls = 0
        self._mean_members = 0.0
        self._mean_seconds = 0.0
        self._members_variance = 0.0
        self._seconds_variance = 0.0
        self._covariance = 0.0
        self._combined_calls = 0
        self._calls_per_member = 1.0
        self._calls_with_queue = 0
        self._combined_share = 0.0

    def add(self, members: int, timing: CallTiming, *, had_queue: bool) -> None:
        if members > 1:  # a harmonic mean, since an estimate from few calls may be far too large
            self._combined_calls = min(self._combined_calls + 1, MEMORY_CALLS)
            self._calls_per_member += (1.0 / timing.max_members - self._calls_per_member) / self._combined_calls
        if had_queue:  # a call that goes alone from an empty queue says nothing about the traffic
            self._calls_with_queue = min(self._calls_with_queue + 1, MEMORY_CALLS)
            self._combined_share += ((members > 1) - self._combined_share) / self._calls_with_queue
        self._calls = min(self._calls + 1, MEMORY_CALLS)
        weight = 1.0 / self._calls
        extra_members = members - self._mean_members
        extra_seconds = timing.seconds - self._mean_seconds
        self._mean_members += weight * extra_members
        self._mean_seconds += weight * extra_seconds
        self._members_variance = (1.0 - weight) * (self._members_variance + weight * extra_members**2)
        self._seconds_variance = (1.0 - weight) * (self._seconds_variance + weight * extra_seconds**2)
        self._covariance = (1.0 - weight) * (self._covariance + weight * extra_members * extra_seconds)

    @property
    def shareable_seconds(self) -> float:
        """The part of a mean call that larger calls would save."""
        saved_calls_share = max(1.0 - self._mean_members * self._calls_per_member / REACHABLE_SHARE, 0.0)
        return self._overhead_seconds * self._combined_share * saved_calls_share

    @property
    def _overhead_seconds(self) -> float:
        """The overhead that the calls prove; 0 unless they differ in size."""
        if self._calls < MIN_CALLS or self._members_variance * self._calls < 1.0:
            return 0.0
        slope = self._covariance / self._members_variance
        unexplained = max(self._seconds_variance - slope * self._covariance, 0.0)
        slope += SLOPE_DEVIATIONS * sqrt(unexplained / (self._members_variance * (self._calls - 2)))
        return max(self._mean_seconds - max(slope, 0.0) * self._mean_members, 0.0)


class CallTimes:
    """The lines of the kinds of request that have been combined."""

    def __init__(self) -> None:
        self._lines: dict[tuple[str, str, int], _Line] = {}

    def record(self, request: Request, members: int, timing: CallTiming, *, had_queue: bool) -> float:
        """Add a successful call that began with this request, and return its shareable seconds.

        Args:
            had_queue: whether other requests were waiting when it began.
        """
        kind = request.path, request.model, (request.body_bytes or request.content_length).bit_length()
        if kind not in self._lines:
            if members == 1:
                return 0.0
            if len(self._lines) >= MAX_LINES:
                del self._lines[next(iter(self._lines))]
            self._lines[kind] = _Line()
        self._lines[kind].add(members, timing, had_queue=had_queue)
        return self._lines[kind].shareable_seconds
