"""The status of one request, as the `status` script reports it."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

from trimtab.errors import QueueError

type State = Literal["queued", "running", "succeeded", "failed", "cancelled", "expired"]
_STATES: dict[bytes, State] = {
    b"queued": "queued",
    b"running": "running",
    b"done": "succeeded",
    b"dead": "failed",
    b"cancelled": "cancelled",
    b"expired": "expired",
}


@dataclass(frozen=True, slots=True)
class Status:
    """Where a request stands. Times are Unix seconds on the server's clock, or None if unknown or not reached yet.

    Attributes:
        position: its place in the backlog, where 1 starts next; None unless it is queued.
        attempts: how often it was started, without the starts that were released. For a result that was stored before
            0.6, this is a lower bound.
        started_at: when the running or final attempt started.
        reason: why it failed; None in any other state.
        result: as much of the result as was asked for; None if it has none.
        last_error: why a gateway last retried it; None once it has succeeded or failed.
    """

    id: str
    state: State
    position: int | None = None
    attempts: int = 0
    enqueued_at: float | None = None
    started_at: float | None = None
    finished_at: float | None = None
    reason: str | None = None
    result: bytes | None = None
    last_error: str | None = None


def encode_result_bytes(result_bytes: int | None) -> bytes:
    """Encode the first argument of the `status` script."""
    if result_bytes is not None and result_bytes < 0:
        raise ValueError(f"result_bytes is {result_bytes}; it must be at least 0, or None for the whole result")
    return b"%d" % (-1 if result_bytes is None else result_bytes)


def parse_statuses(ids: Sequence[bytes], reply: Any) -> list[Status | None]:
    """Parse the reply of the `status` script, with None for each unknown id."""
    return [_parse_status(name.decode(), row) if row else None for name, row in zip(ids, reply, strict=True)]


def _parse_status(request_id: str, row: Any) -> Status | None:
    """Parse one request's row in the reply of the `status` script."""
    stored_state, position, attempts, *times_us, text = row[:7]
    if stored_state == b"unknown":
        return None
    state = _STATES.get(stored_state)
    if state is None:
        raise QueueError(f"request {request_id} has the unknown state {stored_state!r}: another version wrote it")
    enqueued_at, started_at, finished_at = (int(time_us) / 1e6 or None for time_us in times_us)
    reason = text.decode(errors="replace") if state == "failed" else None
    result = text if state == "succeeded" else next(iter(row[7:]), None)
    last_error = text.decode(errors="replace") if text and state not in ("succeeded", "failed") else None
    return Status(
        request_id, state, position or None, attempts, enqueued_at, started_at, finished_at, reason, result, last_error
    )
