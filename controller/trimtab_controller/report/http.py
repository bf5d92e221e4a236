"""The HTTP server for /metrics, /healthz, /readyz and the dashboard. One Tornado thread serves all clients."""

from __future__ import annotations

import asyncio
import json
import socket
import threading
from collections import deque
from contextlib import suppress
from http import HTTPStatus
from typing import Any

from prometheus_client import CONTENT_TYPE_LATEST
from tornado.httpserver import HTTPServer
from tornado.httputil import HTTPHeaders, HTTPServerRequest, ResponseStartLine
from tornado.iostream import IOStream

from trimtab._dashboard import CONTENT_TYPES, SECURITY_HEADERS, read_page_file
from trimtab_controller.errors import TrimtabError
from trimtab_controller.report.health import Health
from trimtab_controller.report.metrics import Metrics
from trimtab_controller.report.recent_ticks import RecentTicks

MAX_CONNECTIONS = 64
"""Beyond this many connections the oldest is closed, so that a probe can always connect."""
REQUEST_TIMEOUT_SECONDS = 5.0
"""The time allowed for a whole request to arrive, which stops slow clients from holding connections."""
MAX_REQUEST_BYTES = 16_384
TEXT = "text/plain; charset=utf-8"
JSON = "application/json"
PAGE_PATHS = ("/", "/page.css", "/page.js")


class _Server(HTTPServer):
    """A Tornado server with a bound on its connections."""

    def initialize(self, *args: Any, **options: Any) -> None:
        """Initialize the Tornado server, and the bounded list of recent connections."""
        super().initialize(*args, **options)
        self._newest: deque[IOStream] = deque(maxlen=MAX_CONNECTIONS)

    def handle_stream(self, stream: IOStream, address: tuple[Any, ...]) -> None:
        """Accept a connection, closing the oldest one if the limit is reached."""
        if len(self._newest) == MAX_CONNECTIONS:
            self._newest[0].close()
        self._newest.append(stream)
        super().handle_stream(stream, address)


def _bind(host: str, port: int) -> socket.socket:
    """Open a listening socket. A wildcard host accepts both IPv4 and IPv6, if the kernel allows it."""
    if host in ("0.0.0.0", "::") and socket.has_dualstack_ipv6():  # noqa: S104 - requested by the user
        with suppress(OSError):
            return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)


class HttpServer:
    """The metrics, probe and dashboard server. It binds on construction, so that a port conflict fails early."""

    def __init__(self, address: tuple[str, int], metrics: Metrics, health: Health, history: RecentTicks) -> None:
        host, port = address
        try:
            self._socket = _bind(host, port)
        except OSError as error:
            raise TrimtabError(
                f"cannot listen on {host}:{port}: {error.strerror or error}; another address: --listen=HOST:PORT"
            ) from error
        self._socket.setblocking(False)
        self._metrics = metrics
        self._health = health
        self._history = history
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._serve, name="http", daemon=True)

    @property
    def port(self) -> int:
        """The bound port, which the system chooses if 0 was requested."""
        return int(self._socket.getsockname()[1])

    def start(self) -> None:
        """Start serving in a background thread."""
        self._thread.start()

    def stop(self) -> None:
        """Stop serving and free the port."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
        self._socket.close()
        self._loop.close()

    def _serve(self) -> None:
        """Run the Tornado server on this thread's event loop until it is stopped, then close all connections."""
        asyncio.set_event_loop(self._loop)
        server = _Server(
            self._handle_request,
            no_keep_alive=True,
            idle_connection_timeout=REQUEST_TIMEOUT_SECONDS,
            body_timeout=REQUEST_TIMEOUT_SECONDS,
            max_header_size=MAX_REQUEST_BYTES,
            max_body_size=MAX_REQUEST_BYTES,
        )
        self._loop.call_soon(server.add_socket, self._socket)
        self._loop.run_forever()
        server.stop()
        self._loop.run_until_complete(server.close_all_connections())

    def _handle_request(self, request: HTTPServerRequest) -> None:
        """Route an HTTP request and write the response, with the security headers."""
        status, body, content_type = self._route(request)
        headers = HTTPHeaders({"Content-Type": content_type, "Content-Length": str(len(body)), **SECURITY_HEADERS})
        connection: Any = request.connection
        connection.write_headers(
            ResponseStartLine("HTTP/1.1", status, status.phrase), headers, b"" if request.method == "HEAD" else body
        )
        connection.finish()

    def _route(self, request: HTTPServerRequest) -> tuple[HTTPStatus, bytes, str]:
        """Return the status, body and content type for a request to the metrics, probes or dashboard."""
        if request.method not in ("GET", "HEAD"):
            return HTTPStatus.METHOD_NOT_ALLOWED, b"use GET\n", TEXT
        if request.path == "/metrics":
            return HTTPStatus.OK, self._metrics.render(), CONTENT_TYPE_LATEST
        if request.path in ("/healthz", "/readyz"):
            good, sentence = self._health.alive() if request.path == "/healthz" else self._health.ready()
            return HTTPStatus.OK if good else HTTPStatus.SERVICE_UNAVAILABLE, f"{sentence}\n".encode(), TEXT
        if request.path in PAGE_PATHS:
            name = request.path.removeprefix("/")
            return HTTPStatus.OK, read_page_file(__package__, name), CONTENT_TYPES[name]
        document = self._dashboard_data(request.path)
        if document is not None:
            return (
                HTTPStatus.OK,
                json.dumps({"now": self._history.clock.time(), **document}, separators=(",", ":")).encode(),
                JSON,
            )
        return HTTPStatus.NOT_FOUND, b"try /, /metrics, /healthz or /readyz\n", TEXT

    def _dashboard_data(self, path: str) -> dict[str, Any] | None:
        """Return the dashboard's JSON for `/services` or `/services/<policy>`; None for an unknown policy."""
        if path == "/services":
            return {"services": self._history.overview(), "elsewhere": self._history.elsewhere}
        return self._history.service(path.removeprefix("/services/"), self._history.clock.time())
