"""Decides whether a failure is the job's fault, or an outage. This module is pure."""

from __future__ import annotations

from enum import Enum, auto
from http import HTTPStatus

from trimtab_gateway.jobs.gateway import Capacity, Reply
from trimtab_gateway.request.answer import RESPONSE_TIMEOUT

RETRIED_STATUSES = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE)
OUTAGE_SECONDS = 300.0
"""How long healthy servers may refuse a job before that uses its attempts. Loading a large model takes minutes."""
MIN_DELAY_SECONDS = 0.5
MAX_DELAY_SECONDS = 30.0
"""A longer delay lets more jobs pass one that is always refused, but holds jobs back for longer after an outage."""
MAX_REMEMBERED_JOBS = 100_000
"""Bounds memory, because a job that is cancelled, or that ends at another gateway, is never forgotten otherwise."""


class Failure(Enum):
    """Why an attempt gave no result."""

    NO_SERVER = auto()
    """No working server got the job, so this never uses an attempt."""
    REFUSED = auto()
    """A server refused it, which uses an attempt after `OUTAGE_SECONDS`."""
    CRASHED = auto()
    """A server broke the connection, which always uses an attempt, because the job may be the cause."""
    TIMED_OUT = auto()
    """A server exceeded the timeout, which uses an attempt for the same reason."""


def classify(reply: Reply, capacity: Capacity) -> Failure | None:
    """Return why a reply is not the job's result, or None if it is."""
    status = reply.response.status
    if status == HTTPStatus.NOT_FOUND and b"model" in reply.response.body and capacity.has_unhealthy_servers:
        return Failure.REFUSED  # a server that is still starting may have the model
    if reply.is_from_server:
        return Failure.REFUSED if status in RETRIED_STATUSES else None
    if status == HTTPStatus.GATEWAY_TIMEOUT and RESPONSE_TIMEOUT.encode() in reply.response.body:
        return Failure.TIMED_OUT
    if reply.was_reset:
        return Failure.CRASHED
    return Failure.NO_SERVER if status in RETRIED_STATUSES else None


class Retries:
    """Remembers since when each job has been failing. Times are monotonic."""

    def __init__(self) -> None:
        self._failing_since: dict[str, float] = {}
        self._refused_since: dict[str, float] = {}

    def record(self, job_id: str, failure: Failure, capacity: Capacity, now: float) -> tuple[bool, float]:
        """Return whether a failure uses an attempt, and the delay before the next one.

        Args:
            capacity: the servers as they were when the job was sent.
        """
        if len(self._failing_since) >= MAX_REMEMBERED_JOBS:
            self.forget(next(iter(self._failing_since)))
        failing_seconds = now - self._failing_since.setdefault(job_id, now)
        delay_seconds = min(max(failing_seconds / 2, MIN_DELAY_SECONDS), MAX_DELAY_SECONDS)
        if failure is Failure.TIMED_OUT:
            return True, delay_seconds
        if failure is Failure.NO_SERVER or not capacity.healthy_servers:
            return False, MIN_DELAY_SECONDS
        if failure is Failure.CRASHED:
            return True, delay_seconds
        return now - self._refused_since.setdefault(job_id, now) >= OUTAGE_SECONDS, delay_seconds

    def forget(self, job_id: str) -> None:
        """Forget a job that has ended."""
        self._failing_since.pop(job_id, None)
        self._refused_since.pop(job_id, None)
