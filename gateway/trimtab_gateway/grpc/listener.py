"""The TCP listener. With a certificate, one port accepts both TLS and plaintext, told apart by the first byte."""

import asyncio
import socket
from collections.abc import Callable, Coroutine
from contextlib import ExitStack, suppress
from functools import partial
from logging import getLogger
from typing import Any, Self

from trimtab._outage_log import OutageLog
from trimtab_gateway.grpc.connection import HANDSHAKE_TIMEOUT_SECONDS
from trimtab_gateway.grpc.tls import Certificate

TLS_HANDSHAKE_BYTE = b"\x16"
BACKLOG = 1024
KEEPALIVE_OPTIONS = ((socket.TCP_KEEPCNT, 3), (socket.TCP_KEEPINTVL, 10), (getattr(socket, "TCP_KEEPIDLE", 0x10), 30))
"""TCP keepalive that detects a vanished peer within a minute, so its requests stop counting as in flight."""


class Listener:
    """An async context manager that accepts connections on HOST:PORT.

    Raises:
        OSError: the address cannot be bound.
    """

    def __init__(
        self, listen: str, protocol_factory: Callable[[], asyncio.Protocol], certificate: Certificate | None
    ) -> None:
        host, _, port = listen.rpartition(":")
        self._sockets = bind_sockets(host.strip("[]"), int(port))
        self._protocol_factory = protocol_factory
        self._certificate = certificate
        self._tasks: set[asyncio.Task[None]] = set()
        self.port: int = self._sockets[0].getsockname()[1]

    async def __aenter__(self) -> Self:
        for sock in self._sockets:
            sock.setblocking(False)
            self._start_task(self._accept_forever(sock))
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for sock in self._sockets:
            sock.close()

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine as a background task that is cancelled when the listener closes."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _accept_forever(self, listening: socket.socket) -> None:
        """Accept connections on a listening socket until cancelled, pausing for a second after an error."""
        outage_log = OutageLog(getLogger("gateway"))
        while True:
            try:
                peer, _ = await asyncio.get_running_loop().sock_accept(listening)
            except OSError as error:  # typically out of file descriptors
                outage_log.failed("cannot accept a connection: %s", error)
                await asyncio.sleep(1.0)
            else:
                outage_log.succeeded("accepting connections again")
                self._start_task(self._set_up_connection(peer))

    async def _set_up_connection(self, peer: socket.socket) -> None:
        """Set TCP options on an accepted socket, detect TLS, and hand the socket to the protocol."""
        loop = asyncio.get_running_loop()
        context = None
        with ExitStack() as stack, suppress(OSError, TimeoutError):  # the peer disconnected or is silent
            stack.callback(peer.close)
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in KEEPALIVE_OPTIONS:
                peer.setsockopt(socket.IPPROTO_TCP, name, value)
            if self._certificate:
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_SECONDS):
                    if await _peek_first_byte(peer) == TLS_HANDSHAKE_BYTE:
                        context = self._certificate.context()
            stack.pop_all()  # from here on the loop closes it
            handshake_timeout = HANDSHAKE_TIMEOUT_SECONDS if context else None
            await loop.connect_accepted_socket(
                self._protocol_factory, peer, ssl=context, ssl_handshake_timeout=handshake_timeout
            )


async def _peek_first_byte(peer: socket.socket) -> bytes:
    """Wait for a socket's first byte and return it without consuming it."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(peer, ready.set)
    try:
        await ready.wait()
        return peer.recv(1, socket.MSG_PEEK)
    finally:
        loop.remove_reader(peer)


def bind_sockets(host: str, port: int, *, reuse_port: bool = False) -> list[socket.socket]:
    """Open a listening socket on each address of `host`. A wildcard host gets one dual-stack socket if possible."""
    create_server = partial(socket.create_server, backlog=BACKLOG, reuse_port=reuse_port)
    if host in ("0.0.0.0", "::") and socket.has_dualstack_ipv6():  # noqa: S104 - requested by the user
        with suppress(OSError):
            return [create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)]
    sockets = []
    last_error = OSError(f"{host} has no address")
    for family, _, _, _, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        try:
            sockets.append(create_server((str(address[0]), port), family=family))
        except OSError as error:  # a host may resolve ::1 without supporting IPv6
            last_error = error
    if not sockets:
        raise last_error
    return sockets
