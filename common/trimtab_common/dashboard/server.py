"""The HTTP server for the controller's and the gateway's dashboards, metrics and probes.

It has its own thread and event loop, so a slow client costs no thread and does not delay the program's work. Every
route is read-only: a connection carries one request, whose body is discarded.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
import socket
import threading
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from email.parser import HeaderParser
from email.utils import formatdate
from http import HTTPStatus
from typing import NamedTuple

SECURITY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; "
        "frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}
"""Headers that stop a dashboard from loading external resources or running injected scripts."""
_REQUEST_LINE = re.compile(r"([\w-]+) (\S+) HTTP/1\.\d\r?", re.ASCII)

log = logging.getLogger(__name__)


class Limits(NamedTuple):
    """What clients may take from the server."""

    connections: int
    """Beyond this many connections the oldest is closed, so that a probe can always connect."""
    request_bytes: int
    """The size of a request's headers, and that of its body."""
    request_seconds: float
    """The time for all of a request's headers to arrive."""
    response_seconds: float
    """The time for the client to read the response."""


class Request(NamedTuple):
    """An HTTP request. The path is not decoded, and the headers' names are in lower case."""

    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    peer_ip: str = ""


class Response(NamedTuple):
    """An HTTP response."""

    status: HTTPStatus
    body: bytes
    content_type: str = "text/plain; charset=utf-8"
    headers: Mapping[str, str] = {}


METHOD_NOT_ALLOWED = Response(HTTPStatus.METHOD_NOT_ALLOWED, b"use GET\n", headers={"Allow": "GET, HEAD"})


def encode_json(document: object) -> Response:
    """Build a response with compact JSON."""
    return Response(HTTPStatus.OK, json.dumps(document, separators=(",", ":")).encode(), "application/json")


class Server:
    """Answers the requests to a listening socket with `route`, which runs on the server's event loop."""

    def __init__(
        self, listener: socket.socket, route: Callable[[Request], Awaitable[Response]], limits: Limits
    ) -> None:
        self.port: int = listener.getsockname()[1]
        self._listener = listener
        self._route_request = route
        self._limits = limits
        self._connections: list[asyncio.Task[None]] = []
        self._stopping = asyncio.Event()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(
            target=lambda: self._loop.run_until_complete(self._serve()), name="http", daemon=True
        )

    def start(self) -> None:
        """Start serving in a background thread."""
        self._thread.start()

    def stop(self) -> None:
        """Stop serving and free the port."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stopping.set)
            self._thread.join()
        self._listener.close()
        self._loop.close()

    async def _serve(self) -> None:
        """Accept connections until the server is stopped, then close them all."""
        server = await asyncio.start_server(
            self._accept, sock=self._listener, limit=self._limits.request_bytes, backlog=2 * self._limits.connections
        )
        await self._stopping.wait()
        # asyncio sets up an accepted socket in the next iteration, and leaks it if the server has closed by then.
        self._loop.remove_reader(self._listener)
        await asyncio.sleep(0)
        server.close()
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        await asyncio.sleep(0)  # the transport of a task that has just ended closes its socket one iteration later

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Start a connection's task, closing the oldest connection if the limit is reached."""
        self._connections = [task for task in self._connections if not task.done()]
        if len(self._connections) == self._limits.connections:
            self._connections.pop(0).cancel()
        task = asyncio.create_task(self._handle_connection(reader, writer))
        task.add_done_callback(lambda _: writer.transport.abort())
        self._connections.append(task)

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one request, unless the client is too slow or hangs up."""
        limits = self._limits
        with suppress(OSError, EOFError, asyncio.TimeoutError):
            writer.transport.set_write_buffer_limits(0)  # `drain` waits for the last byte
            peer_ip, *_ = writer.get_extra_info("peername") or [""]
            writer.write(await self._answer(reader, peer_ip))
            await asyncio.wait_for(writer.drain(), limits.response_seconds)
            writer.write_eof()
            # Closing a socket with unread input resets it, and the client could lose the response.
            await asyncio.wait_for(reader.readexactly(limits.request_bytes), limits.request_seconds)

    async def _answer(self, reader: asyncio.StreamReader, peer_ip: str) -> bytes:
        """Read a request, and return the bytes of its response."""
        limits = self._limits
        try:
            request = await asyncio.wait_for(_read_request(reader, limits.request_bytes), limits.request_seconds)
        except asyncio.LimitOverrunError:
            return _serialize(Response(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, b"the headers are too large\n"))
        except ValueError:
            return _serialize(Response(HTTPStatus.BAD_REQUEST, b"expected an HTTP/1 request without a body\n"))
        try:
            response = await self._route_request(request._replace(peer_ip=peer_ip))
        except Exception:
            log.exception("cannot answer the request for %r", request.path)
            response = Response(HTTPStatus.INTERNAL_SERVER_ERROR, b"internal error; see the log\n")
        return _serialize(response, has_body=request.method != "HEAD")


async def _read_request(reader: asyncio.StreamReader, max_bytes: int) -> Request:
    """Read a request up to its body. Raise `LimitOverrunError` for large headers, and `ValueError` if it is invalid."""
    head = bytearray()
    while not head.endswith((b"\n\r\n", b"\n\n")):
        head += await reader.readuntil(b"\n")
        if len(head) > max_bytes:
            raise asyncio.LimitOverrunError("the headers are too large", len(head))
    first_line, _, header_lines = head.decode("latin-1").lstrip().partition("\n")
    headers: dict[str, str] = {}
    for spelling, value in HeaderParser().parsestr(header_lines).items():
        name = spelling.lower()
        headers[name] = f"{headers[name]},{value}" if name in headers else value
    request_line = _REQUEST_LINE.fullmatch(first_line)
    if not request_line or not 0 <= int(headers.get("content-length", 0)) <= max_bytes:
        raise ValueError("invalid request line or Content-Length")
    method, target = request_line.groups()
    path, _, query = target.partition("?")
    return Request(method, path, query, headers)


def _serialize(response: Response, *, has_body: bool = True) -> bytes:
    """Encode a response, with the security headers."""
    headers = {
        "Date": formatdate(usegmt=True),
        "Connection": "close",
        "Content-Type": response.content_type,
        "Content-Length": len(response.body),
        **SECURITY_HEADERS,
        **response.headers,
    }
    header_lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    head = f"HTTP/1.1 {response.status.value} {response.status.phrase}\r\n{header_lines}\r\n".encode("latin-1")
    return head + response.body if has_body else head
