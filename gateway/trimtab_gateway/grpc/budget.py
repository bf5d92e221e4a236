"""Admission of large gRPC messages, so that request bodies wait in the proxy and not in the picker's memory."""

from trimtab_gateway.grpc.stream import GrpcStream

BUDGET_BYTES = 16 << 20
"""Total size of the large messages that are received at once. More adds concurrency and costs memory."""
LARGE_MESSAGE_BYTES = 1 << 17
"""A larger message takes over a millisecond to handle, so it gives way to smaller ones."""
EXPECTED_BYTES = 2 << 20
"""Total size of the messages that get their window before they begin. Any further one takes another round trip."""


class ReceiveBudget:
    """Reserves room for whole messages. Those of ordinary size never wait behind large ones."""

    def __init__(self) -> None:
        self._ordinary = _Lane(BUDGET_BYTES // 4)
        self._large = _Lane(BUDGET_BYTES)
        self._expected: dict[GrpcStream, int] = {}  # apart from the lanes, which a stalled upload must not block

    @property
    def reserved_bytes(self) -> int:
        """The total size of the messages that are being received."""
        return self._ordinary.reserved_bytes + self._large.reserved_bytes

    def reserve(self, stream: GrpcStream, size_bytes: int) -> bool:
        """Return whether the call may receive its current message. If not, queue it until `release` admits it."""
        lane = self._large if size_bytes > LARGE_MESSAGE_BYTES else self._ordinary
        return lane.reserve(stream, size_bytes)

    def reserve_ahead(self, stream: GrpcStream, size_bytes: int) -> bool:
        """Reserve room for a message of ordinary size that has not begun, and return whether there was any."""
        if size_bytes > LARGE_MESSAGE_BYTES or sum(self._expected.values()) + size_bytes > EXPECTED_BYTES:
            return False
        self._expected[stream] = size_bytes
        return True

    def release(self, stream: GrpcStream) -> list[GrpcStream]:
        """Drop a call's reservation or place in the queue, and return the calls that are admitted as a result."""
        self._expected.pop(stream, None)
        return self._ordinary.release(stream) + self._large.release(stream)


class _Lane:
    """Reserves room for whole messages, in arrival order. Partial reservations could deadlock each other."""

    def __init__(self, capacity_bytes: int) -> None:
        self._capacity_bytes = capacity_bytes
        self.reserved_bytes = 0
        self._reservations: dict[GrpcStream, int] = {}
        self._queue: dict[GrpcStream, int] = {}

    def reserve(self, stream: GrpcStream, size_bytes: int) -> bool:
        """Return whether the call may receive its current message. If not, queue it until `release` admits it."""
        if stream in self._reservations:
            return True
        if self._queue or not self._fits(size_bytes):
            self._queue[stream] = size_bytes
            return False
        self._admit(stream, size_bytes)
        return True

    def release(self, stream: GrpcStream) -> list[GrpcStream]:
        """Drop a call's reservation or place in the queue, and return the calls that are admitted as a result."""
        if not (self._reservations or self._queue):
            return []
        self.reserved_bytes -= self._reservations.pop(stream, 0)
        self._queue.pop(stream, None)
        admitted = []
        while self._queue:
            first, size_bytes = next(iter(self._queue.items()))
            if not self._fits(size_bytes):
                break
            del self._queue[first]
            self._admit(first, size_bytes)
            admitted.append(first)
        return admitted

    def _fits(self, size_bytes: int) -> bool:
        """Return whether a message of this size fits into the remaining budget."""
        # A message that exceeds the whole budget is received alone.
        return not self._reservations or self.reserved_bytes + size_bytes <= self._capacity_bytes

    def _admit(self, stream: GrpcStream, size_bytes: int) -> None:
        """Reserve `size_bytes` of the budget for a stream."""
        self._reservations[stream] = size_bytes
        self.reserved_bytes += size_bytes
