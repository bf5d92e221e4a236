"""The model server of the pods: a simulated vLLM that shuts down gracefully and records each chat request.

`python -m lab.e2e.server ARRIVALS_FILE` runs in the Python stand-in image, so it may need only the standard library.
"""

import asyncio
import json
import signal
import socket
import sys
import time
from http import HTTPStatus
from typing import TextIO

from lab.mocks.llm.api import CHAT_PATH, write_response
from lab.mocks.llm.server import RealTimeServer

PORT = 8000
READINESS_PATH = "/ready"
"""Read by the readiness probe, and set by a body of `true` or `false`. `/health` stays 200, so that a gateway can learn
of an unready pod only from Kubernetes."""


class PodServer(RealTimeServer):
    """A server that shuts down like vLLM with `--shutdown-timeout`: streams finish, and new requests get status 500."""

    def __init__(self, arrivals: TextIO) -> None:
        super().__init__()
        self._arrivals = arrivals
        self._is_ready = True
        self._is_draining = False

    def respond(self, path: str, body: bytes, writer: asyncio.StreamWriter) -> None:
        """Answer a request."""
        if path == CHAT_PATH:
            self._record_arrival(body)
        if path == READINESS_PATH:
            if body:
                self._is_ready = json.loads(body)
            write_response(writer, b"{}", HTTPStatus.OK if self._is_ready else HTTPStatus.SERVICE_UNAVAILABLE)
        elif path == CHAT_PATH and self._is_draining:
            error = {"error": {"message": "the server is shutting down", "code": 500}}
            write_response(writer, json.dumps(error).encode(), HTTPStatus.INTERNAL_SERVER_ERROR)
        else:
            super().respond(path, body, writer)

    async def drain(self) -> None:
        """Refuse new chat requests, and return when the running ones have finished."""
        self._is_draining = True
        while self.engine.in_flight:  # noqa: ASYNC110 - the engine has no event for becoming idle
            await asyncio.sleep(0.05)

    def _record_arrival(self, body: bytes) -> None:
        arrival = {"at": time.time(), "pod": socket.gethostname(), "route": json.loads(body).get("user", "")}
        self._arrivals.write(json.dumps(arrival) + "\n")
        self._arrivals.flush()


async def _serve(arrivals: TextIO) -> None:
    terminated = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminated.set)
    server = PodServer(arrivals)
    await server.listen("0.0.0.0", PORT)  # noqa: S104 - the pod's own network
    await terminated.wait()
    await server.drain()


if __name__ == "__main__":
    with open(sys.argv[1], "a") as file:  # noqa: PTH123 - no other use of pathlib
        asyncio.run(_serve(file))
