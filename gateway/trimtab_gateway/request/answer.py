"""The responses that the gateway makes itself, without a server. This module is pure."""

from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

RESPONSE_TIMEOUT = "response_timeout"


@dataclass(frozen=True, slots=True)
class Answer:
    """A JSON response."""

    status: int
    document: Any
    retry_after_seconds: int | None = None


class Answered(Exception):
    """Raised by a stage to end a request with an answer."""

    def __init__(self, answer: Answer) -> None:
        super().__init__()
        self.answer = answer


class WaitExpired(Answered):
    """Raised in a stage that still waits when the proxy is about to give up on the request."""

    def __init__(self) -> None:
        super().__init__(still_starting(1))


def error(
    status: int, message: str, code: str, param: str | None = None, *, retry_after_seconds: int | None = None
) -> Answer:
    """Build an error in the format of OpenAI's API."""
    kind = "rate_limit_error" if status == HTTPStatus.TOO_MANY_REQUESTS else "invalid_request_error"
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        kind = "server_error"
    document = {"error": {"message": message, "type": kind, "param": param, "code": code}}
    return Answer(status, document, retry_after_seconds)


def still_starting(retry_after_seconds: int) -> Answer:
    """Build the 503 for a request that cannot wait for a cold start."""
    message = f"the model is starting; try again in {retry_after_seconds} s"
    return error(HTTPStatus.SERVICE_UNAVAILABLE, message, "cold_start", retry_after_seconds=retry_after_seconds)


def timed_out(seconds: float) -> Answer:
    """Build the 504 for a request whose server has exceeded the service's timeout."""
    return error(
        HTTPStatus.GATEWAY_TIMEOUT, f"The model server did not respond within {seconds:g} s.", RESPONSE_TIMEOUT
    )


NO_SERVER = error(HTTPStatus.SERVICE_UNAVAILABLE, "no model server is ready; the gateway's log says why", "no_server")
ALL_SERVERS_ASLEEP = error(
    HTTPStatus.SERVICE_UNAVAILABLE,
    "all model servers are asleep; send /wake_up to each of them",
    "no_server",
    retry_after_seconds=1,
)
JOB_NOT_TAKEN = error(
    HTTPStatus.TOO_MANY_REQUESTS,
    "The server could not run this job beside its other requests. Try again.",
    "yielded",
    retry_after_seconds=1,
)
NO_ROOM_FOR_BODY = error(
    HTTPStatus.SERVICE_UNAVAILABLE,
    "The gateway has no memory left for this request's body. Try again in 1 s.",
    "buffer_full",
    retry_after_seconds=1,
)
