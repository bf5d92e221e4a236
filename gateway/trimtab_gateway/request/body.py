"""Collection of request bodies that a proxy streams through the picker, within a shared memory limit."""

from __future__ import annotations

from trimtab.balancer.prompt import MAX_BODY_BYTES

MAX_COLLECTED_BYTES = 32 << 20
"""Total size of all incomplete bodies. Requests that do not fit are routed by load."""


class BodyBudget:
    """The memory that all incomplete bodies share."""

    def __init__(self) -> None:
        self.used_bytes = 0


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

    def take(self) -> bytes:
        """Return what has been collected, and free its share of the budget."""
        body = bytes(self._body)
        self._budget.used_bytes -= len(body)
        self._body.clear()
        return body
