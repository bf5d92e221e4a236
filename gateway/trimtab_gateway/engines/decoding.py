"""How fast an engine decodes, from its counters of the inter-token latency (ITL). This module is pure."""

from collections import deque
from math import inf

from trimtab_gateway.engines.reading import EngineReading
from trimtab_gateway.runtime.averages import DecayingRatio

THROUGHPUT_SECONDS = 3.0
"""The time constant of the throughput. A longer one is steadier, and lets the batch grow more slowly."""
SMALL_BATCH = 4
"""A batch that decodes about as fast as a single request."""
BEST_ITL_SAMPLES = 8
"""The readings of a small batch from which the best ITL is taken, because prefills slow down some of them."""
BEST_ITL_SECONDS = 90.0
"""How long the best ITL applies without a small batch."""
MIN_SLOWDOWN = 1.3
"""An ITL target is at least this multiple of the best ITL. A stricter one would idle the engine in vain."""
MAX_GAP_SECONDS = 30.0
"""The totals leave out the tokens of a longer pause between readings, which would look like a burst."""


class DecodeSpeed:
    """One engine's output throughput. Times are monotonic.

    Attributes:
        total_tokens: the output tokens that the readings have reported.
        total_seconds: the sum of their ITLs.
    """

    def __init__(self) -> None:
        self._tokens_per_second = DecayingRatio(THROUGHPUT_SECONDS)
        self._small_batch_itls: deque[float] = deque(maxlen=BEST_ITL_SAMPLES)
        self._small_batch_at = -inf
        self._best_itl_seconds = 0.0
        self._read_at = -inf
        self.total_tokens = self.total_seconds = 0.0

    def record(self, reading: EngineReading, last: EngineReading, now: float) -> float:
        """Learn from the tokens between two readings, and return their number; 0 after a reset of the counters."""
        gap_seconds = now - self._read_at
        self._read_at = now
        if last.itl_count is None or last.itl_seconds is None:
            return 0.0
        tokens = (reading.itl_count or 0.0) - last.itl_count
        seconds = (reading.itl_seconds or 0.0) - last.itl_seconds
        if tokens <= 0.0 or seconds <= 0.0:
            return 0.0
        if gap_seconds <= MAX_GAP_SECONDS:
            self.total_tokens += tokens
            self.total_seconds += seconds
        batch_size = max(reading.running or 0.0, 1.0)
        self._tokens_per_second.add(batch_size * tokens, seconds, now)
        if batch_size <= SMALL_BATCH or seconds / tokens < self._best_itl_seconds:
            self._small_batch_itls.append(seconds / tokens)
            self._small_batch_at = now
        elif now - self._small_batch_at > BEST_ITL_SECONDS:
            self._small_batch_itls.clear()
        self._best_itl_seconds = min(self._small_batch_itls, default=0.0)
        return tokens

    def batch_size_for(self, itl_seconds: float) -> float:
        """Return the batch that has this ITL at the present throughput, by Little's law; infinity if it is unknown."""
        return (self._tokens_per_second.value or inf) * max(itl_seconds, MIN_SLOWDOWN * self._best_itl_seconds)
