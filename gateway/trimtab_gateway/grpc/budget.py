"""Admission of large gRPC messages, so that request bodies wait in the proxy and not in the picker's memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trimtab_gateway.grpc.stream import Call

BUDGET_BYTES = 16 << 20
"""Total size of the large messages that are received at once. More adds concurrency and costs memory."""


class ReceiveBudget:
    """Reserves room for whole messages, in arrival order. Partial reservations could deadlock each other."""

    def __init__(self) -> None:
        self.reserved_bytes = 0
        self._reservations: dict[Call, int] = {}
        self._queue: dict[Call, int] = {}

    def reserve(self, call: Call, size: int) -> bool:
        """Return whether the call may receive its current message. If not, queue it until `release` admits it."""
        if call in self._reservations:
            return True
        if self._queue or not self._fits(size):
            self._queue[call] = size
            return False
        self._admit(call, size)
        return True

    def release(self, call: Call) -> list[Call]:
        """Drop a call's reservation or place in the queue, and return the calls that are admitted as a result."""
        self.reserved_bytes -= self._reservations.pop(call, 0)
        self._queue.pop(call, None)
        admitted = []
        while self._queue:
            first, size = next(iter(self._queue.items()))
            if not self._fits(size):
                break
            del self._queue[first]
            self._admit(first, size)
            admitted.append(first)
        return admitted

    def _fits(self, size: int) -> bool:
        # A message that exceeds the whole budget is received alone.
        return not self._reservations or self.reserved_bytes + size <= BUDGET_BYTES

    def _admit(self, call: Call, size: int) -> None:
        self._reservations[call] = size
        self.reserved_bytes += size
