"""Sends the picker's combined calls through Envoy, which adds each server's TLS, key, base path and `Host`."""

import asyncio
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path

from trimtab_gateway.envoy.replies import DESTINATION
from trimtab_gateway.pool.client import Connection, NoAnswer, Response
from trimtab_gateway.pool.upstream import Upstream

CAUSE_HEADER = "x-trimtab-cause"
"""Envoy's response code details, which say who has made a response."""
FROM_SERVER = "via_upstream"
IDLE_SECONDS = 1.0
"""As for Envoy's connections to the servers, without which one to Envoy saves nothing."""


class NoListener(Exception):
    """Envoy's socket cannot be opened, which says nothing about any server."""


class CallSocket:
    """The connections to Envoy's private listener. Envoy ties each one to its own connection to a server."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._idle = dict[Connection, tuple[str, asyncio.TimerHandle]]()

    async def send(
        self, address: str, target: str, headers: Mapping[str, str], body: bytes, timeout_seconds: float
    ) -> Response:
        """POST to this IP:PORT and no other. A cancellation ends the call. May raise `ClientError` or `NoListener`."""
        connection = self._take_idle(address) or await self._connect()
        fields = {("host" if name == ":authority" else name): value for name, value in headers.items()}
        connection.timeout_seconds = timeout_seconds
        response = await connection.request("POST", target, body, fields | {DESTINATION: address})
        if response.status == HTTPStatus.OK:
            timer = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._close, connection)
            self._idle[connection] = address, timer
        else:  # after an error, servers such as uvicorn close their connection without notice
            connection.close()
        if (cause := response.headers.get(CAUSE_HEADER, FROM_SERVER)) != FROM_SERVER:
            raise NoAnswer(cause.replace("_", " "))
        return response

    def _take_idle(self, address: str) -> Connection | None:
        connection = next((each for each, (last_address, _) in self._idle.items() if last_address == address), None)
        if connection is not None:
            self._idle.pop(connection)[1].cancel()
        return connection

    def _close(self, connection: Connection) -> None:
        del self._idle[connection]
        connection.close()

    async def _connect(self) -> Connection:
        connection = Connection(Upstream(str(self._path), authority="localhost"))
        try:
            await connection.open()
        except NoAnswer as error:
            raise NoListener(
                f"Envoy does not listen at {self._path} ({error}); let it write to that folder, and restart it"
            ) from error
        return connection
