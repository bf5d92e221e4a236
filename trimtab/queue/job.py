"""The value types that queue workers handle."""

import json
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote


def to_json(value: Any) -> bytes:
    """Serialize a payload or result as compact JSON bytes."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


class Reject(Exception):
    """Raised by a handler to make its request a dead letter at once, without retries."""


class Retry(Exception):
    """Raised by a handler to retry its request after `after_seconds` or the default backoff. It uses an attempt."""

    def __init__(self, reason: str = "retry asked for", after_seconds: float | None = None) -> None:
        super().__init__(reason)
        self.after_seconds = after_seconds


class Job:
    """One request that is leased to this worker.

    Attributes:
        payload: the bytes that were enqueued.
        cancelled: the request was cancelled and its result will be discarded, so the handler may stop.
        lost: the lease expired or the attempt timed out, so the handler may stop.
    """

    cancelled = False
    lost = False
    settling = False
    ends_at = math.inf
    """When the attempt times out, by `Clock.monotonic`."""
    allowed_seconds = math.inf
    timed_out = False
    left_seconds = 0.0
    """How long the program has waited for more work while only a local variable referenced this job."""
    interrupt: Callable[[], object] | None = None
    """Called when `cancelled` or `timed_out` becomes true, by another thread."""
    on_timeout: Callable[[Any], Any] | None = None
    """Given the settlement of a timed-out attempt, returns the one to send. Called by another thread."""
    held: dict[bytes, Callable[[], Job | None]] | None = None
    """The lease renewer's references to its jobs, by lease."""

    def __init__(self, lease: bytes, payload: bytes) -> None:
        self.key = lease
        self.payload = payload

    @property
    def lease(self) -> bytes:
        """The opaque token that proves ownership, described in docs/queue-protocol.md.

        Anyone who has it can settle the request, so once it has been read, the lease is renewed even without this
        object.
        """
        if self.held is not None and self.key in self.held:
            self.held[self.key] = lambda: self
        return self.key

    @property
    def headers(self) -> dict[str, str]:
        """The HTTP headers to send when this job calls a Trimtab gateway, so that the call uses the job's own slot."""
        return {"X-Trimtab-Lease": quote(self.key, safe="")}

    def __reduce__(self) -> tuple[type[Job], tuple[bytes, bytes]]:
        """Pickle the lease and payload, so that another process can settle the job."""
        return Job, (self.lease, self.payload)

    def _lease_field(self, index: int) -> bytes:
        """Return the colon-separated field of the lease at this index."""
        return self.key.split(b":", min(index + 1, 13))[index]  # an id may have colons

    @property
    def id(self) -> str:
        """The request's id."""
        return self._lease_field(13).decode()

    @property
    def attempt(self) -> int:
        """The attempt number, which starts at 1 and grows with each failure or lost worker."""
        return int(self._lease_field(5))

    @property
    def alone(self) -> int:
        """The isolation state of a job suspected of crashing workers: 0 none, 1 must wait to run alone, 2 runs
        alone.
        """
        return int(self._lease_field(3))

    @property
    def cost(self) -> int:
        """The number of concurrency slots that the request asked for."""
        return int(self._lease_field(7))

    @property
    def charged(self) -> int:
        """The number of slots that the job occupies: its cost, capped at the limit when it started."""
        return int(self._lease_field(2))

    @property
    def priority(self) -> int:
        """The priority with which the request was enqueued."""
        return int(self._lease_field(8))

    @property
    def deadline_at(self) -> float | None:
        """The latest start time in Unix seconds on the server's clock, or None without a deadline."""
        milliseconds = int(self._lease_field(9))
        return milliseconds / 1000 if milliseconds else None

    @property
    def enqueued_at(self) -> float:
        """When the request was enqueued, in Unix seconds on the server's clock."""
        return int(self._lease_field(10)) / 1e6

    @property
    def started_at(self) -> float:
        """When this attempt started, in Unix seconds on the server's clock."""
        return int(self._lease_field(0)) / 1e6

    def json(self) -> Any:
        """Parse the payload as JSON."""
        return json.loads(self.payload)

    def __repr__(self) -> str:
        lost = ", lost" if self.lost else ""
        cancelled = ", cancelled" if self.cancelled else ""
        return f"<Job {self.id} attempt {self.attempt}, {len(self.payload)} bytes{lost}{cancelled}>"


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A request that was rejected or ran out of attempts.

    Attributes:
        died_at: Unix time, seconds, of the server's clock.
        attempts: how often it was started.
    """

    id: str
    died_at: float
    attempts: int
    reason: str
    payload: bytes
