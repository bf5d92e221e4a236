"""Says what kind of outcome an attempt had. `outages` then judges whose fault a failure is. This module is pure."""

from enum import Enum, auto
from http import HTTPStatus
from typing import NamedTuple

from trimtab.queue.protocol import parse_delay_seconds
from trimtab_gateway.jobs.formats import StoredResponse
from trimtab_gateway.jobs.gateway import Reply
from trimtab_gateway.jobs.services import Capacity, Presence
from trimtab_gateway.profiles.outcome import WorkState

INPUT_STATUSES = (HTTPStatus.BAD_REQUEST, HTTPStatus.REQUEST_ENTITY_TOO_LARGE, HTTPStatus.UNPROCESSABLE_ENTITY)
UNAVAILABLE_STATUSES = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE)
ERROR_TEXT_BYTES = 300
"""How much of a server's error the lists of failed jobs show."""
MAX_RETRY_AFTER_SECONDS = 3600.0
"""Bounds the delay that a wrong `Retry-After` can cause."""
_TIMEOUT_STATUSES = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.GATEWAY_TIMEOUT)
_NO_SERVICE_CODES = (b'"service_not_found"', b'"no_model"')


class Kind(Enum):
    """The outcome of one attempt."""

    SUCCESS = auto()
    FINAL = auto()
    """An answer that another attempt would not change."""
    NO_SERVER = auto()
    """No ready server with the model got the job, which says nothing about the job."""
    NO_ROOM = auto()
    """The same, because other traffic has the slots."""
    BUSY = auto()
    """A server asked for a later attempt."""
    ERROR = auto()
    """A server answered with any other error."""
    NO_ANSWER = auto()
    """A server broke the connection. Any job that it was running may be the cause."""
    TIMEOUT = auto()
    """A server did not answer in time, and may still hang."""


_KIND_BY_WORK_STATE = {WorkState.FAILED: Kind.ERROR, WorkState.CANCELLED: Kind.FINAL, WorkState.ABSENT: Kind.NO_ANSWER}


class Outcome(NamedTuple):
    """An outcome, with a description for the operator."""

    kind: Kind
    reason: str = ""
    retry_after_seconds: float = 0.0

    @property
    def is_wait(self) -> bool:
        """Whether the job only has to wait for a ready server or a slot."""
        return self.kind in (Kind.NO_SERVER, Kind.NO_ROOM)


def classify(reply: Reply, capacity: Capacity, presence: Presence, *, has_final_errors: bool = False) -> Outcome:
    """Return the outcome of a reply, given the servers when the job was sent, and whether its model is listed."""
    response = reply.response
    if response.is_success and not reply.was_reset:
        return Outcome(Kind.SUCCESS)
    if reply.failure is not None:
        kind = Kind.FINAL if has_final_errors else _KIND_BY_WORK_STATE[reply.failure.state]
        return Outcome(kind, reply.failure.reason)
    if response.status == HTTPStatus.NOT_FOUND and presence is Presence.GONE:
        return Outcome(Kind.NO_SERVER, "no ready server has the model")
    if reply.was_reset:
        kind = Kind.NO_ANSWER if capacity.healthy_servers else Kind.NO_SERVER
        return Outcome(kind, "the server closed the connection, and may have crashed")
    if not reply.is_from_server:
        return _classify_own_answer(reply)
    kind = _classify_status(reply.stream_status or response.status, capacity, presence, has_final_errors)
    retry_after_seconds = min(parse_delay_seconds(response.headers.get("Retry-After")) or 0.0, MAX_RETRY_AFTER_SECONDS)
    return Outcome(kind, response.error or f"the server answered {response.status}", retry_after_seconds)


def with_error_text(reason: str, response: StoredResponse) -> str:
    """Append the start of a response that is text. It may quote the request, so it must not be logged."""
    if response.error:
        return response.error
    text = " ".join(response.body[:ERROR_TEXT_BYTES].decode(errors="ignore").split())
    return f"{reason}: {text}" if text and text.isprintable() else reason


def _classify_status(status: int, capacity: Capacity, presence: Presence, has_final_errors: bool) -> Kind:
    """Return the kind of a server's answer that is not a success."""
    if status < HTTPStatus.BAD_REQUEST or (has_final_errors and status not in UNAVAILABLE_STATUSES):
        return Kind.FINAL
    if not capacity.healthy_servers:
        return Kind.NO_SERVER
    if status in INPUT_STATUSES or (status == HTTPStatus.NOT_FOUND and presence is Presence.NEVER_LISTED):
        return Kind.FINAL
    return Kind.BUSY if status in (*UNAVAILABLE_STATUSES, HTTPStatus.CONFLICT) else Kind.ERROR


def _classify_own_answer(reply: Reply) -> Outcome:
    """Return the outcome of an answer of Envoy or the picker."""
    status = reply.response.status
    reason = f"the gateway answered {status}"
    if status in _TIMEOUT_STATUSES:
        return Outcome(Kind.TIMEOUT, f"{reason}: the server did not answer in time")
    if status == HTTPStatus.TOO_MANY_REQUESTS:
        return Outcome(Kind.NO_ROOM, "all slots are in use")
    if any(code in reply.response.body for code in _NO_SERVICE_CODES):
        return Outcome(Kind.NO_SERVER, "the job's service is not listed; list its servers, or cancel the job")
    return Outcome(Kind.NO_SERVER if status >= HTTPStatus.INTERNAL_SERVER_ERROR else Kind.FINAL, reason)
