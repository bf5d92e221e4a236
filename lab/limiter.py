"""An asyncio concurrency limiter with an adjustable limit and a FIFO queue."""

from __future__ import annotations

import asyncio
from collections import deque


class Gate:
    """Admits at most `limit` concurrent requests in arrival order. A limit of None admits all."""

    def __init__(self) -> None:
        self.limit: int | None = None
        self.inside = 0
        self._waiting: deque[asyncio.Future[None]] = deque()

    def change(self, limit: int | None) -> None:
        """Set a new limit without interrupting the requests in flight."""
        self.limit = limit
        self._admit()

    def waiting(self) -> int:
        """Return the number of queued requests."""
        return sum(not turn.done() for turn in tuple(self._waiting))

    async def enter(self) -> None:
        """Wait for a free slot and take it."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        self._admit()
        try:
            await turn
        except asyncio.CancelledError:
            if turn.done() and not turn.cancelled():
                self.leave()
            raise

    def leave(self) -> None:
        """Release a slot and admit the next queued request."""
        self.inside -= 1
        self._admit()

    def _admit(self) -> None:
        while self._waiting and (self.limit is None or self.inside < self.limit):
            turn = self._waiting.popleft()
            if not turn.done():
                self.inside += 1
                turn.set_result(None)
