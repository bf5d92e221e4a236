"""The prompt text that a gateway has sent to an engine, and that the engine has yet to process. This module is pure.

It is a leaky bucket. Each observation gives bounds for its level, and the distance to those bounds corrects the rate.
"""

from collections.abc import Hashable
from math import inf

REQUEST_BYTES = 1024
"""A request's work besides its uncached prompt, as prompt text."""
INITIAL_RATE = 64_000.0
"""The bytes per second before any observation. More lets a first burst overload a slow engine for longer."""
MIN_RATE = 2000.0
"""The lowest rate, from which recovery takes a few seconds."""
CORRECTION_SECONDS = 1.0
"""The time over which an error in the level corrects the rate. Less follows a change sooner, and is noisier."""
PROBE_GROWTH = 0.1
"""How much the rate rises per second while the bucket is never empty and the engine has no queue."""
UNUSED_DECAY = 0.03
"""How much a rate above the initial one falls per second otherwise, because only a queue could disprove it."""
CONFIRMED_SECONDS = 60.0
"""How long a queue in the engine confirms the rate. Less overloads a full engine more often, to see its queue again."""


class PrefillBacklog:
    """One gateway's backlog on one engine. Times are monotonic.

    Attributes:
        bytes_per_second: the rate at which the engine starts this gateway's prompts.
        processed_bytes: the uncached text of those that it has processed.
    """

    def __init__(self) -> None:
        self._pending: dict[Hashable, int] = {}  # the work of the requests without a first token, oldest first
        self._pending_bytes = 0
        self._empty_at = self._observed_at = 0.0
        self._queue_seen_at = -inf
        self.bytes_per_second = INITIAL_RATE
        self.processed_bytes = 0

    def seconds(self, now: float) -> float:
        """Return how long the engine needs for the backlog."""
        return max(self._empty_at - now, 0.0)

    def has_seen_queue(self, now: float) -> bool:
        """Return whether requests have recently queued in the engine. If not, the rate may be far too low."""
        return now - self._queue_seen_at < CONFIRMED_SECONDS

    def add(self, request: Hashable, uncached_bytes: int, now: float) -> None:
        """Count a request that is being sent."""
        self._pending[request] = work_bytes = uncached_bytes + REQUEST_BYTES
        self._pending_bytes += work_bytes
        self._empty_at = max(self._empty_at, now) + work_bytes / self.bytes_per_second

    def withdraw(self, request: Hashable, now: float) -> None:
        """Undo the last `add`."""
        self._empty_at -= self._pending[request] / self.bytes_per_second
        self.remove(request, now, was_processed=False)

    def remove(self, request: Hashable, now: float, *, was_processed: bool) -> None:
        """Take out a request that has had its first token, or has ended."""
        work_bytes = self._pending.pop(request, 0)
        self._pending_bytes -= work_bytes
        if work_bytes and was_processed:
            self.processed_bytes += work_bytes - REQUEST_BYTES
        self._confine(0.0, self._pending_bytes, now, gain=was_processed / CORRECTION_SECONDS)

    def record_queue(self, fewest: float, most: float, now: float, *, is_batch_full: bool) -> None:
        """Correct the backlog, given bounds for how many of the newest requests have not been processed.

        Args:
            is_batch_full: whether they wait for running requests to end, which says nothing about the rate.
        """
        elapsed_seconds = min(now - self._observed_at, CORRECTION_SECONDS)
        self._observed_at = now
        if fewest:
            self._queue_seen_at = now
        if not fewest and self.seconds(now):
            self.bytes_per_second *= 1.0 + PROBE_GROWTH * elapsed_seconds
        elif self.bytes_per_second > INITIAL_RATE:
            self.bytes_per_second *= 1.0 - UNUSED_DECAY * elapsed_seconds
        gain = 0.0 if is_batch_full else 1.0 / (CORRECTION_SECONDS + elapsed_seconds)
        self._confine(self._newest_bytes(fewest), self._newest_bytes(most), now, gain=gain)

    def _confine(self, least_bytes: float, most_bytes: float, now: float, *, gain: float) -> None:
        """Move the level into these bounds, and the rate by `gain` times that distance, to no less than half."""
        rate = self.bytes_per_second
        expected_bytes = self.seconds(now) * rate
        level_bytes = min(max(expected_bytes, least_bytes), most_bytes)
        self.bytes_per_second = max(rate + gain * (expected_bytes - level_bytes), rate / 2.0, MIN_RATE)
        self._empty_at = now + level_bytes / self.bytes_per_second

    def _newest_bytes(self, count: float) -> float:
        """Return the work of this many of the newest requests."""
        total = 0.0
        for position, work_bytes in enumerate(reversed(self._pending.values())):
            if position >= count:
                break
            total += work_bytes * min(count - position, 1.0)
        return total
