"""What a list says about one job. This module is pure."""

import json
import re
from http import HTTPStatus
from typing import NamedTuple

from trimtab.queue import Status

PENDING_STATES = ("queued", "running")
ENDED_STATES = ("succeeded", "failed", "cancelled", "expired")
STATES = (*PENDING_STATES, *ENDED_STATES)
STATUS_BYTES = 4096
"""The start of a stored response that is read: its status and error, and usually some of its body."""
_STATUS_CODE = re.compile(rb'\{[^\n]*?"status":(\d+)')
_STREAM_ERROR = re.compile(rb'\{[^\n]*?\},"error":("(?:[^"\\]|\\.)*")')
_LINE_ID = re.compile(r"(batch_[A-Za-z0-9]+)\.[0-9]+")


class JobSummary(NamedTuple):
    """The fields of a job's JSON that change as it runs. The index stores them in this order, so only append."""

    status: str
    position: int | None
    attempts: int
    created_at: float | None
    started_at: float | None
    finished_at: float | None
    status_code: int | None
    error: str | None
    last_error: str | None = None


def summarize(status: Status) -> JobSummary:
    """Summarize a status that includes at least `STATUS_BYTES` of its result."""
    match = _STATUS_CODE.match(status.result or b"")
    code = int(match[1]) if match else None
    state = status.state
    error = status.reason or None
    if state == "succeeded" and code is not None and (error := _find_error(status, code)):
        state = "failed"
    times = (status.enqueued_at, status.started_at, status.finished_at)
    return JobSummary(state, status.position, status.attempts, *times, code, error, status.last_error)


def _find_error(status: Status, code: int) -> str | None:
    """Return the failure in a result, if any. A batch's line has no dead letter, and other jobs can outlive theirs."""
    head, _, body = (status.result or b"").partition(b"\n")
    if match := _STREAM_ERROR.match(head):
        return str(json.loads(match[1]))
    if HTTPStatus.OK <= code < HTTPStatus.MULTIPLE_CHOICES:
        return None
    if not batch_of(status.id):
        return f"the response has status {code}; see result_url"
    text = " ".join(body.decode(errors="replace").split())
    return f"the response has status {code}" + (f": {text}" if text and text.isprintable() else "")


def batch_of(queue_id: str) -> str | None:
    """Return the batch of which a job is a line, if any."""
    match = _LINE_ID.fullmatch(queue_id)
    return match[1] if match else None


def public_id(queue_id: str, policy: str, *, is_standalone: bool) -> str:
    """Return the id by which clients know a job: without its owner, and on Kubernetes with its policy."""
    token = queue_id.partition("@")[0]
    return token if is_standalone else f"{token}.{policy.replace('/', '.')}"
