"""How far the picker is behind, and deadlines that do not blame a server for that."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import inf

MEMORY_SECONDS = 1.0
"""How long a delay counts after it has ended. The backlog that it has left must be processed within this time."""
TIMEOUT_STEPS = 8
"""The passes of the event loop that a call gets at least. An HTTP exchange needs about five."""


class Lag:
    """The longest recent delay of the event loop or of a request.

    Attributes:
        wake_by: the monotonic time by which the picker's main loop should run again.
    """

    def __init__(self) -> None:
        self.wake_by = inf
        self._peak_seconds = 0.0
        self._expires_at = -inf

    def record(self, seconds: float, now: float) -> None:
        """Note that something has waited this long for the picker."""
        if seconds >= self._peak_seconds or now >= self._expires_at:
            self._peak_seconds = max(seconds, 0.0)
            self._expires_at = now + MEMORY_SECONDS + self._peak_seconds

    def seconds(self, now: float) -> float:
        """Return how old a report may be that the picker has not read yet."""
        return max(self._peak_seconds if now < self._expires_at else 0.0, now - self.wake_by)


@asynccontextmanager
async def timeout_without_lag(seconds: float | None) -> AsyncIterator[None]:
    """Raise `TimeoutError` like `asyncio.timeout`, but leave out the time by which the event loop is late."""
    if seconds is None:
        yield
        return
    loop = asyncio.get_running_loop()
    step_seconds = seconds / TIMEOUT_STEPS
    timer: asyncio.TimerHandle

    def count_down(steps: int) -> None:
        """Start the next step when the last one has ended, however late that is."""
        nonlocal timer
        if steps:
            timer = loop.call_later(step_seconds, count_down, steps - 1)
        else:
            timeout.reschedule(loop.time())

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(step_seconds, count_down, TIMEOUT_STEPS - 1)
        try:
            yield
        finally:
            timer.cancel()
