"""The HTTP server for the dashboard and the metrics. It runs in threads, so that no client can delay a request."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from http import HTTPStatus
from socketserver import ThreadingMixIn
from typing import Any, NamedTuple
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from trimtab._dashboard import CONTENT_TYPES, SECURITY_HEADERS, read_page_file
from trimtab_gateway.grpc.listener import bind_sockets

PREFIX = "/trimtab/"
SOCKET_TIMEOUT_SECONDS = 10.0
"""How long a silent client may keep its thread."""
STOP_POLL_SECONDS = 0.2
"""The longest delay that the server adds to the gateway's exit. A shorter one wakes an idle gateway more often."""
TEXT = "text/plain; charset=utf-8"


class _Reply(NamedTuple):
    """An HTTP response."""

    status: HTTPStatus
    body: bytes
    content_type: str = TEXT
    headers: Mapping[str, str] = {}


class Application:
    """The WSGI application that serves the dashboard under `PREFIX`, and the metrics at every other path.

    Args:
        metrics: answers a scrape.
        read_services: returns the dashboard's data. Like `metrics`, it raises `TimeoutError` if the gateway hangs.
    """

    def __init__(self, metrics: WSGIApplication, read_services: Callable[[], Mapping[str, Any]]) -> None:
        self._metrics = metrics
        self._read_services = read_services

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Answer one request."""
        try:
            reply = self._route(environ)
            if reply is None:
                return self._metrics(environ, start_response)
        except TimeoutError:
            reply = _Reply(HTTPStatus.SERVICE_UNAVAILABLE, b"the gateway's event loop does not respond\n")
        headers = {"Content-Type": reply.content_type, "Content-Length": str(len(reply.body)), **reply.headers}
        start_response(f"{reply.status.value} {reply.status.phrase}", [*headers.items(), *SECURITY_HEADERS.items()])
        return [] if environ["REQUEST_METHOD"] == "HEAD" else [reply.body]

    def _route(self, environ: WSGIEnvironment) -> _Reply | None:
        """Return the dashboard's reply, or None if the request is for the metrics."""
        path = environ["PATH_INFO"]
        is_browser_at_root = path == "/" and "text/html" in environ.get("HTTP_ACCEPT", "")
        if is_browser_at_root or f"{path}/" == PREFIX:
            # The location is relative, so that it also holds behind a proxy that adds a prefix.
            return _Reply(HTTPStatus.FOUND, b"", headers={"Location": PREFIX.removeprefix("/")})
        if not path.startswith(PREFIX):
            return None
        if environ["REQUEST_METHOD"] not in ("GET", "HEAD"):
            return _Reply(HTTPStatus.METHOD_NOT_ALLOWED, b"use GET\n", headers={"Allow": "GET, HEAD"})
        name = path.removeprefix(PREFIX)
        if name in CONTENT_TYPES:
            return _Reply(HTTPStatus.OK, read_page_file(__package__, name), CONTENT_TYPES[name])
        if name == "services":
            body = json.dumps(self._read_services(), separators=(",", ":")).encode()
            return _Reply(HTTPStatus.OK, body, "application/json")
        return _Reply(HTTPStatus.NOT_FOUND, f"try {PREFIX} or /metrics\n".encode())


class _Handler(WSGIRequestHandler):
    """Handles one connection."""

    timeout = SOCKET_TIMEOUT_SECONDS

    def handle(self) -> None:
        """Answer the request, unless the client stays silent or hangs up."""
        try:
            super().handle()
        except (TimeoutError, ConnectionError):
            self.close_connection = True

    def log_message(self, *_: Any, **__: Any) -> None:
        """Keep no access log."""


class _Server(ThreadingMixIn, WSGIServer):
    """A WSGI server for IPv4 or IPv6, with a thread for each connection."""

    daemon_threads = True

    def __init__(self, host: str, port: int) -> None:
        super().__init__((host, port), _Handler, bind_and_activate=False)
        self.socket.close()
        self.socket, *unused_sockets = bind_sockets(host, port)
        for unused in unused_sockets:
            unused.close()
        self.server_name, self.server_port = self.socket.getsockname()[:2]
        self.setup_environ()


@contextmanager
def serve_http(application: WSGIApplication, host: str, port: int) -> Iterator[int]:
    """Serve an application in the background until the block ends, and yield the bound port. May raise `OSError`."""
    with _Server(host, port) as server:
        server.set_app(application)
        thread = threading.Thread(target=server.serve_forever, args=(STOP_POLL_SECONDS,), name="http", daemon=True)
        thread.start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
            thread.join()
