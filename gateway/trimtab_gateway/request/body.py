"""Collection of request bodies that a proxy streams through the picker, within a shared memory limit."""

from trimtab.balancer.prompt import MAX_BODY_BYTES

MAX_COLLECTED_BYTES = 32 << 20
"""Total size of all bodies that are not routed yet. Requests that do not fit are routed by load."""
MAX_OPTIONAL_BYTES = 32 << 20
"""Total size of the bodies that are being read only for their model. More could take memory that others need."""


class BodyBudget:
    """The memory that all collected bodies share.

    Attributes:
        optional_bytes: the announced size of the bodies that are being read only for their model.
    """

    def __init__(self) -> None:
        self.used_bytes = 0
        self.optional_bytes = 0

    @property
    def is_half_used(self) -> bool:
        """Whether no more bodies may wait in a hold queue. The other half is for those that are arriving."""
        return self.used_bytes > MAX_COLLECTED_BYTES // 2


class BodyCollector:
    """The chunks of one request body that have arrived so far."""

    def __init__(self, budget: BodyBudget) -> None:
        self._budget = budget
        self._body = bytearray()

    def add(self, chunk: bytes) -> bool:
        """Keep a chunk, and return whether the body is still within the limits, so that more may be added."""
        self._body += chunk
        self._budget.used_bytes += len(chunk)
        return len(self._body) <= MAX_BODY_BYTES and self._budget.used_bytes <= MAX_COLLECTED_BYTES

    def body(self) -> bytes:
        """Return what has been collected."""
        return bytes(self._body)

    def clear(self) -> None:
        """Discard what has been collected, and free its share of the budget."""
        self._budget.used_bytes -= len(self._body)
        self._body.clear()
