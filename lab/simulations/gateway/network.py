"""Connects the gateway's own HTTP client to simulated servers, without sockets."""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from unittest.mock import patch

from lab.models.servers.plain import ERROR_PAGE, ERROR_PAGE_SECONDS, Server, State
from trimtab_gateway.pool.client import Connection, NoAnswer, Response
from trimtab_gateway.pool.health_check import REFUSED

# These functions stand in for methods of `Connection`.
# ruff: noqa: SLF001 - the simulator replaces private parts


@contextmanager
def connect_to(servers: Mapping[str, Server]) -> Iterator[None]:
    """Send all probes and readings to these servers, by address. The mapping may change meanwhile."""

    async def connect(connection: Connection) -> Server:
        server = servers.get(connection._upstream.address)
        if server is not None and server.state is State.VANISHED:
            seconds = connection._allowed_seconds()
            await asyncio.sleep(seconds)
            raise NoAnswer(f"no answer within {seconds:g} s")
        if server is None or not server.is_up:
            raise NoAnswer(REFUSED)
        connection.has_connected = True
        return server

    async def request(connection: Connection, _method: str, target: str, *_: object, **__: object) -> Response:
        server = await connect(connection)
        if server.state is State.ERROR_PAGE:
            await asyncio.sleep(ERROR_PAGE_SECONDS)
            return Response(server.spec.error_page_status, {"content-type": "text/html"}, ERROR_PAGE.encode())
        seconds = connection.timeout_seconds if server.spec.blocks_pages else None
        try:
            status, text = await asyncio.wait_for(server.get_page(target), seconds)
        except TimeoutError:
            raise NoAnswer(f"no answer within {seconds} s") from None
        return Response(status, {}, text.encode())

    with patch.multiple(Connection, open=connect, request=request):
        yield
