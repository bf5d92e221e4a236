"""An asyncio concurrency limiter with an adjustable limit and a FIFO queue."""

from __future__ import annotations

import asyncio
from collections import deque


class ConcurrencyLimiter:
    """Admits at most `limit` concurrent requests in arrival order. A limit of None admits all."""

    def __init__(self) -> None:
        self.limit: int | None = None
        self.in_flight = 0
        self._waiting: deque[asyncio.Future[None]] = deque()

    def set_limit(self, limit: int | None) -> None:
        """Set a new limit without interrupting the requests in flight."""
        self.limit = limit
        self._admit()

    def waiting(self) -> int:
        """Return the number of queued requests."""
        return sum(not waiter.done() for waiter in tuple(self._waiting))

    async def acquire(self) -> None:
        """Wait for a free slot and take it."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(waiter)
        self._admit()
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():
                self.release()
            raise

    def release(self) -> None:
        """Release a slot and admit the next queued request."""
        self.in_flight -= 1
        self._admit()

    def _admit(self) -> None:
        while self._waiting and (self.limit is None or self.in_flight < self.limit):
            waiter = self._waiting.popleft()
            if not waiter.done():
                self.in_flight += 1
                waiter.set_result(None)
