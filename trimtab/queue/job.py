"""Values that a worker handles. Pure: no Redis here."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


def to_json(value: Any) -> bytes:
    """A payload or result as compact JSON bytes. The queue itself never looks into payloads."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


class Reject(Exception):
    """Raised by a handler: this request can never succeed. It becomes a dead letter at once, with this reason."""


class Retry(Exception):
    """Raised by a handler: try again, after `after_seconds` or the queue's own back-off. Counts as an attempt."""

    def __init__(self, reason: str = "retry asked for", after_seconds: float | None = None) -> None:
        super().__init__(reason)
        self.after_seconds = after_seconds


class Job:
    """One request, leased to this worker.

    Attributes:
        payload: the bytes that were enqueued.
        cancelled: the request was called off; nothing that comes of it counts, so stop when convenient.
        lost: the lease is gone: it ran out and another worker has the request, or the time-out has passed. Stop when convenient.
    """

    cancelled = False
    lost = False
    settling = False
    ends_at = math.inf
    """When the attempt times out, by `Clock.monotonic`."""
    allowed_seconds = math.inf
    timed_out = False
    left_seconds = 0.0
    """For how long the program has waited for more work with this job in a mere variable."""
    interrupt: Callable[[], object] | None = None
    """Called when `cancelled` or `timed_out` becomes true, by another thread."""
    held: dict[bytes, Callable[[], Job | None]] | None = None
    """Where the keeper looks whether anybody has this job."""

    def __init__(self, lease: bytes, payload: bytes) -> None:
        self.key = lease
        self.payload = payload

    @property
    def lease(self) -> bytes:
        """Proof of ownership, opaque; docs/internals/queue.md says what is in it.

        Whoever has it can settle the request, also from elsewhere. So once it was asked for, it is renewed without this object too.
        """
        if self.held is not None and self.key in self.held:
            self.held[self.key] = lambda: self
        return self.key

    def __reduce__(self) -> tuple[type[Job], tuple[bytes, bytes]]:
        """For another process, which may settle the job."""
        return Job, (self.lease, self.payload)

    def _lease_field(self, index: int) -> bytes:
        return self.key.split(b":", min(index + 1, 13))[index]  # an id may have colons

    @property
    def id(self) -> str:
        """The request's id."""
        return self._lease_field(13).decode()

    @property
    def attempt(self) -> int:
        """1 at first, counted up by each failure and each lost worker."""
        return int(self._lease_field(5))

    @property
    def alone(self) -> int:
        """Above 0: it was in hand when several workers were lost. 1: it must not start beside others; 2: it has this one alone."""
        return int(self._lease_field(3))

    @property
    def cost(self) -> int:
        """Slots asked for. `charged` is what it occupies: never more than the limit was when it started."""
        return int(self._lease_field(7))

    @property
    def charged(self) -> int:
        """Slots occupied."""
        return int(self._lease_field(2))

    @property
    def priority(self) -> int:
        """As enqueued."""
        return int(self._lease_field(8))

    @property
    def deadline_at(self) -> float | None:
        """Unix time, seconds, of the server's clock; None without a deadline."""
        milliseconds = int(self._lease_field(9))
        return milliseconds / 1000 if milliseconds else None

    @property
    def enqueued_at(self) -> float:
        """Unix time, seconds, of the server's clock."""
        return int(self._lease_field(10)) / 1e6

    @property
    def started_at(self) -> float:
        """Unix time, seconds, of the server's clock."""
        return int(self._lease_field(0)) / 1e6

    def json(self) -> Any:
        """The payload, parsed as JSON."""
        return json.loads(self.payload)

    def __repr__(self) -> str:
        return f"<Job {self.id} attempt {self.attempt}, {len(self.payload)} bytes{', lost' if self.lost else ''}{', cancelled' if self.cancelled else ''}>"


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A request that was given up.

    Attributes:
        died_at: Unix time, seconds, of the server's clock.
        attempts: how often it was started.
    """

    id: str
    died_at: float
    attempts: int
    reason: str
    payload: bytes
