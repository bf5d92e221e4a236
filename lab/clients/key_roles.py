"""Calls a gateway's routes in many spellings with an application's key, with and without its picker."""

import http.client
import json
import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any, NamedTuple

from lab.process import wait_until
from lab.serve import Serve

TIMEOUT_SECONDS = 60.0
GATEWAY_REFUSALS = ("permission_denied", "picker_unavailable")


class Reply(NamedTuple):
    """A response."""

    status: int
    body: bytes

    @property
    def code(self) -> str:
        """The code of an error in OpenAI's format; empty for any other response."""
        try:
            return str(json.loads(self.body)["error"]["code"])
        except ValueError, LookupError, TypeError:
            return ""


def call(gateway: Serve, key: str, request: str, body: Any = None, headers: Mapping[str, str] | None = None) -> Reply:
    """Send `METHOD TARGET` exactly as it is spelled. A body that is not bytes is sent as JSON."""
    method, target = request.split()
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    with closing(http.client.HTTPConnection("127.0.0.1", gateway.port, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(
            method, target, data, {"X-Api-Key": key, "Content-Type": "application/json", **(headers or {})}
        )
        response = connection.getresponse()
        return Reply(response.status, response.read())


def spellings(path: str, service: str) -> list[str]:
    """Return targets that some server could read as this path."""
    encoded = f"/%{ord(path[1]):02x}{path[2:]}"
    return [
        *(path, f"{path}/", f"{path}?a=/v1/completions", f"{path};a", f"{path}%0a", f"{path}%00", path.upper()),
        *(encoded, encoded.replace("%", "%25"), f"/{path}", f"/.{path}", "/" + path[1:].replace("/", "%2F")),
        *(f"/v1/completions/../..{path}", f"/v1/models/%2e%2e/%2e%2e{path}", f"/v1/models/..%2f..{path}"),
        *(f"/services/{service}{path}", f"/services/serve/{service}{encoded}", f"http://localhost{path}"),
    ]


@contextmanager
def hung_picker(gateway: Serve, limited_key: str) -> Iterator[None]:
    """Stop the picker during the block, which begins once Envoy routes without it."""
    os.kill(gateway.process.pid, signal.SIGSTOP)
    try:
        wait_until(
            lambda: call(gateway, limited_key, "GET /v1/models").code == "picker_unavailable",
            TIMEOUT_SECONDS,
            "Envoy to give up on the picker",
        )
        yield
    finally:
        os.kill(gateway.process.pid, signal.SIGCONT)
