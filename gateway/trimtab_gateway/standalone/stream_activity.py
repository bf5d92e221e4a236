"""Tells payload from heartbeats by the bytes that all open streams carry together. This module is pure."""

from collections import deque

WINDOW_SECONDS = 15
"""The period that is judged. A few heartbeats would fill a shorter one, and a longer one misses short answers."""
HEARTBEATS_PER_WINDOW = 4
"""The most that an idle stream sends: one every 5 s, with jitter. With more, fewer idle streams can hide a chat."""
HEARTBEAT_BYTES_PER_SECOND = 100
"""The most that an idle stream carries. More would cut sparse results; less waits for verbose heartbeats."""


class StreamActivity:
    """The bytes in each of the last seconds."""

    def __init__(self) -> None:
        self._bytes_by_second: deque[int] = deque(maxlen=WINDOW_SECONDS)
        self._second: int | None = None
        self._total_bytes = 0

    def record(self, total_bytes: int, now: float) -> None:
        """Note the value of the byte counter."""
        if int(now) == self._second:
            return
        if self._second is not None:
            self._bytes_by_second.append(total_bytes - self._total_bytes)
        self._second = int(now)
        self._total_bytes = total_bytes

    @property
    def has_fresh_data(self) -> bool:
        """Whether there was data in the last second, which may be the start of an answer."""
        return bool(self._bytes_by_second and self._bytes_by_second[-1])

    @property
    def is_steady(self) -> bool:
        """Whether there was data in most seconds."""
        return self._active_seconds > WINDOW_SECONDS / 2

    def is_frequent(self, streams: int) -> bool:
        """Return whether there was data in more seconds than the heartbeats of this many streams fill."""
        return self._active_seconds > streams * HEARTBEATS_PER_WINDOW

    def is_large(self, streams: int) -> bool:
        """Return whether there were more bytes than this many idle streams carry."""
        return sum(self._bytes_by_second) > streams * HEARTBEAT_BYTES_PER_SECOND * WINDOW_SECONDS

    @property
    def _active_seconds(self) -> int:
        return sum(map(bool, self._bytes_by_second))
