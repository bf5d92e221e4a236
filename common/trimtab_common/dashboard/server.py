"""The HTTP server for the controller's and the gateway's dashboards, metrics and probes.

It has its own thread and event loop, so a slow client costs no thread and does not delay the program's work. Every
route is read-only: a connection carries one request, whose body is discarded.
"""

import asyncio
import json
import logging
import socket
import threading
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from http import HTTPStatus
from typing import Any, NamedTuple

from tornado.httpserver import HTTPServer
from tornado.iostream import IOStream, StreamClosedError
from tornado.web import Application, RequestHandler, stream_request_body

SECURITY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; "
        "frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}
"""Headers that stop a dashboard from loading external resources or running injected scripts."""

log = logging.getLogger(__name__)
logging.getLogger("tornado.general").setLevel(logging.WARNING)  # or any client could fill the log with bad requests


class Limits(NamedTuple):
    """What clients may take from the server."""

    connections: int
    """Beyond this many connections the oldest is closed, so that a probe can always connect."""
    request_bytes: int
    """The size of a request's headers, and that of its body."""
    request_seconds: float
    """The time for all of a request's headers to arrive, and that for its body."""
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


type Route = Callable[[Request], Awaitable[Response]]

METHOD_NOT_ALLOWED = Response(HTTPStatus.METHOD_NOT_ALLOWED, b"use GET\n", headers={"Allow": "GET, HEAD"})


def encode_json(document: object) -> Response:
    """Build a response with compact JSON."""
    return Response(HTTPStatus.OK, json.dumps(document, separators=(",", ":")).encode(), "application/json")


class Server:
    """Answers the requests to a listening socket with `route`, which runs on the server's event loop."""

    def __init__(self, listener: socket.socket, route: Route, limits: Limits) -> None:
        self.port: int = listener.getsockname()[1]
        self._listener = listener
        self._route_request = route
        self._limits = limits
        self._stopping = asyncio.Event()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(
            target=lambda: self._loop.run_until_complete(self._serve()), name="http", daemon=True
        )

    def start(self) -> None:
        """Start serving in a background thread."""
        self._listener.setblocking(False)
        self._listener.listen(2 * self._limits.connections)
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
        options = {"route": self._route_request, "response_seconds": self._limits.response_seconds}
        application = Application([(r".*", _Handler, options)], log_function=lambda _handler: None)
        server = _LimitedServer(application, self._limits)
        server.add_socket(self._listener)
        await self._stopping.wait()
        server.stop()
        await server.close_all_connections()
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)


class _LimitedServer(HTTPServer):
    """Tornado's server with our limits. Tornado itself does not limit the number of connections."""

    def initialize(self, application: Application, limits: Limits) -> None:  # type: ignore[override]
        """Configure the server. Tornado calls this with the constructor's arguments."""
        super().initialize(
            application,
            no_keep_alive=True,
            max_header_size=limits.request_bytes,
            max_body_size=limits.request_bytes,
            idle_connection_timeout=limits.request_seconds,
            body_timeout=limits.request_seconds,
        )
        self._max_streams = limits.connections
        self._streams: list[IOStream] = []

    def handle_stream(self, stream: IOStream, address: tuple[Any, ...]) -> None:
        """Serve a new connection, closing the oldest one if the limit is reached."""
        self._streams = [other for other in self._streams if not other.closed()]
        if len(self._streams) == self._max_streams:
            self._streams.pop(0).close()
        self._streams.append(stream)
        super().handle_stream(stream, address)


@stream_request_body
class _Handler(RequestHandler):
    """Passes a request of any method and path to the route."""

    def initialize(self, route: Route, response_seconds: float) -> None:
        """Take the options of the application's rule."""
        self._route = route
        self._response_seconds = response_seconds

    def set_default_headers(self) -> None:
        """Add the security headers, also to Tornado's own errors."""
        self.clear_header("Server")
        for name, value in SECURITY_HEADERS.items():
            self.set_header(name, value)

    def compute_etag(self) -> None:
        """Skip hashing the body, because no response may be cached."""

    def data_received(self, chunk: bytes) -> None:
        """Discard the request's body."""

    async def get(self) -> None:
        """Answer the request, unless the client hangs up or the server stops."""
        with suppress(StreamClosedError, asyncio.CancelledError):  # Tornado would log both as errors
            await self._send(await self._answer())

    head = post = put = patch = delete = options = get

    async def _answer(self) -> Response:
        """Call the route, and turn its failure into status 500."""
        request = self.request
        headers = {name.lower(): value for name, value in request.headers.items()}
        try:
            return await self._route(
                Request(request.method or "", request.path, request.query, headers, request.remote_ip or "")
            )
        except Exception:
            log.exception("cannot answer the request for %r", request.path)
            return Response(HTTPStatus.INTERNAL_SERVER_ERROR, b"internal error; see the log\n")

    async def _send(self, response: Response) -> None:
        """Send a response, and close the connection if the client does not read it in time."""
        self.set_status(response.status)
        for name, value in {"Content-Type": response.content_type, **response.headers}.items():
            self.set_header(name, value)
        try:
            await asyncio.wait_for(self.finish(response.body), self._response_seconds)
        except TimeoutError:
            self.detach().close()
