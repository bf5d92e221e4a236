"""The loads that a recorded server gets, and the clients that send and time them."""

import http.client
import json
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from http import HTTPStatus
from itertools import cycle
from typing import NamedTuple
from urllib.parse import urlsplit

REQUEST_TIMEOUT_SECONDS = 60.0
_ERROR_EVENT = b'data: {"error"'
"""How an OpenAI-compatible stream reports a failure after its status of 200."""


class State(StrEnum):
    """The condition in which a load puts a server."""

    CALM = "calm"
    FULL = "full"
    FAILING = "failing"
    PROBED = "probed"


@dataclass(frozen=True)
class Request:
    """A POST with a JSON body, or a GET without one."""

    path: str
    body: object = None
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Load:
    """Clients that each send `requests` in turn, one at a time and at most one per `period_seconds`."""

    requests: tuple[Request, ...]
    clients: int = 1
    period_seconds: float = 0.0


class Response(NamedTuple):
    """What a client measured. A 5xx, a timeout and a broken body have `failed`."""

    sent_at: float
    seconds: float
    failed: bool


def run_client(url: str, load: Load, number: int, origin: float, seconds: float) -> list[Response]:
    """Act as one of a load's clients for `seconds` from the monotonic time `origin`, to which its times refer."""
    responses = []
    requests = cycle(load.requests)
    due = load.period_seconds * number / load.clients
    while due < seconds:
        time.sleep(max(origin + due - time.monotonic(), 0.0))
        sent_at = time.monotonic() - origin
        status = send(url, next(requests))
        ended_at = time.monotonic() - origin
        failed = status is None or status >= HTTPStatus.INTERNAL_SERVER_ERROR
        responses.append(Response(round(sent_at, 3), round(ended_at - sent_at, 4), failed))
        due = max(due + load.period_seconds, ended_at)
    return responses


def send(url: str, request: Request) -> int | None:
    """Send a request on a new connection, and return its status, or None without a complete response."""
    connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=REQUEST_TIMEOUT_SECONDS)
    try:
        if request.body is None:
            connection.request("GET", request.path, headers=request.headers)
        else:
            headers = {"Content-Type": "application/json", **request.headers}
            connection.request("POST", request.path, json.dumps(request.body), headers)
        response = connection.getresponse()
        body = response.read()
    except OSError, http.client.HTTPException:
        return None
    finally:
        connection.close()
    return None if _ERROR_EVENT in body else response.status
