"""How large a server's batches on one route may be, and how long they may take. Times are monotonic."""

from __future__ import annotations

from math import ceil, inf

MIN_MEMBERS = 2
GROWTH = 1.05
"""A success raises the limit by this factor, and a failure halves it. More repeats a server's refusals more often."""
FIRST_PAUSE_SECONDS = 0.5
"""The pause after the smallest batch has failed. It is short, since one bad input may be the cause."""
PAUSE_GROWTH = 4.0
MAX_PAUSE_SECONDS = 300.0
"""The interval of trials on a server that fails all batches. Each costs its members the time of one call."""
MIN_TIMEOUT_SECONDS = 10.0
TIMEOUT_FACTOR = 10.0
"""A batch may take this many times as long as recent ones. More keeps its members longer on a server that hangs."""
FIRST_BATCH_SECONDS = 6.0
"""The time that is assumed before any batch has ended."""
SECONDS_DECAY = 0.8
"""How much of a long batch's time is remembered after each further one."""


class BatchLimit:
    """What one server's batches have shown."""

    def __init__(self) -> None:
        self._inputs = inf
        self._pause_seconds = FIRST_PAUSE_SECONDS
        self._paused_until = -inf
        self._longest_seconds = FIRST_BATCH_SECONDS

    @property
    def timeout_seconds(self) -> float:
        """How long the next batch may take before its members go alone."""
        return max(TIMEOUT_FACTOR * self._longest_seconds, MIN_TIMEOUT_SECONDS)

    def max_inputs(self, input_limit: int, now: float) -> float:
        """Return the most inputs of the next batch; 0 during a pause."""
        return 0.0 if now < self._paused_until else min(self._inputs, input_limit)

    def record_success(self, inputs: int, seconds: float) -> None:
        """Let the limit grow, unless the batch was too small to test it."""
        self._record_time(seconds)
        self._pause_seconds = FIRST_PAUSE_SECONDS
        if 2 * inputs >= self._inputs:
            self._inputs *= GROWTH

    def record_failure(self, inputs: int, members: int, seconds: float, now: float) -> None:
        """Halve the limit, or pause if there is no smaller batch."""
        self._record_time(seconds)
        smallest_inputs = ceil(MIN_MEMBERS * inputs / members)
        self._inputs = max(inputs / 2, smallest_inputs)
        if members <= MIN_MEMBERS:
            self._paused_until = now + self._pause_seconds
            self._pause_seconds = min(PAUSE_GROWTH * self._pause_seconds, MAX_PAUSE_SECONDS)

    def _record_time(self, seconds: float) -> None:
        self._longest_seconds = max(seconds, SECONDS_DECAY * self._longest_seconds)
