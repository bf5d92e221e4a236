"""The largest batch of an LLM engine, as its gauges or its overlapping streams show it. This module is pure.

These count the running requests directly. The learner would have to wait for answers, whose lengths vary widely.
"""

from math import inf
from typing import Protocol

MEMORY_SECONDS = 60.0
"""How long an observed batch size applies. One more request then tests it again, and may have to wait."""


class Gauges(Protocol):
    """One reading of an engine's load. A value is None if the server does not report it."""

    @property
    def slots(self) -> float | None:
        """The most requests that can run at once."""

    @property
    def running(self) -> float | None:
        """The requests in the batch."""

    @property
    def waiting(self) -> float | None:
        """The requests behind the batch."""


class BatchGauge:
    """The slots of one engine: as reported, or else the largest recent batch. Times are monotonic.

    Attributes:
        reported: the number that the server gives, if any.
        assumed: the default of a kind that reports neither its slots nor its queue.
    """

    def __init__(self) -> None:
        self.assumed: int | None = None
        self.reported: float | None = None
        self._largest_batch = 0.0
        self._observed_at = -inf
        self._limited_at: float | None = None
        self._is_test_due = False

    @property
    def count(self) -> float:
        """The number of slots; infinity while no limit is known."""
        if self.reported:
            return self.reported
        if self.assumed:
            return max(self.assumed, self._largest_batch)
        return inf if self._limited_at is None else self._largest_batch + self._is_test_due

    def record_reading(self, reading: Gauges, last: Gauges, now: float) -> None:
        """Take the largest batch for the limit if requests have waited behind it in two readings in a row."""
        self.reported = reading.slots
        if not reading.running:
            return
        self.record_batch(reading.running, now)
        if reading.waiting and last.waiting and reading.running == last.running == self._largest_batch:
            self._limited_at = now

    def record_batch(self, size: float, now: float) -> None:
        """Note that this many requests have run at once."""
        if size > self._largest_batch:
            self._limited_at = None
        if size >= self._largest_batch:
            self._largest_batch = size
            self._observed_at = now

    def expire(self, now: float) -> None:
        """Forget what has not been observed recently."""
        if now - self._observed_at > MEMORY_SECONDS:
            self._largest_batch = 0.0
            self._limited_at = None
        self._is_test_due = self._limited_at is not None and now - self._limited_at > MEMORY_SECONDS
