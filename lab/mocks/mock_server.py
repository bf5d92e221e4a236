"""An HTTP server that answers from a function, for tests and benchmarks that need no model of a server's load."""

import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from email.message import Message
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any, NamedTuple, Self
from weakref import WeakSet

POLL_SECONDS = 0.02
"""How long stopping a server may take. Less costs more CPU time while it is idle."""
METRICS_TYPE = "text/plain; version=0.0.4"


class Call(NamedTuple):
    """A request that the server has received."""

    method: str
    path: str
    headers: Message
    body: bytes


class Reply(NamedTuple):
    """A whole response."""

    body: bytes = b""
    status: int = HTTPStatus.OK
    content_type: str = "application/json"
    headers: Mapping[str, str] = {}


class MockServer(ThreadingHTTPServer):
    """A context manager that serves GET and POST, with a thread for each connection.

    Args:
        respond: returns the reply, or None to close the connection without one. It may block.
        keep_alive: whether a connection carries more than one request.
    """

    daemon_threads = False  # so that closing the server waits for them
    request_queue_size = socket.SOMAXCONN

    def __init__(
        self,
        respond: Callable[[Call], Reply | None],
        host: str = "127.0.0.1",
        port: int = 0,
        *,
        keep_alive: bool = False,
    ) -> None:
        super().__init__((host, port), _KeepAliveHandler if keep_alive else _Handler)
        self.respond = respond
        self.address = f"{host}:{self.server_port}"
        self.url = f"http://{self.address}"
        self._connections: WeakSet[socket.socket] = WeakSet()
        self._thread = Thread(target=self.serve_forever, args=(POLL_SECONDS,), daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        for connection in self._connections:
            with suppress(OSError):  # it is already closed
                connection.shutdown(socket.SHUT_RD)  # ends an idle connection, and lets a reply finish
        self.server_close()
        self._thread.join()

    def process_request(self, request: Any, client_address: Any) -> None:
        """Remember a new connection, and start its thread."""
        self._connections.add(request)
        super().process_request(request, client_address)


class _Handler(BaseHTTPRequestHandler):
    server: MockServer

    def handle(self) -> None:
        with suppress(ConnectionError):  # the client has left
            super().handle()

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        reply = self.server.respond(Call(self.command, self.path, self.headers, body))
        if reply is None:
            self.close_connection = True
            return
        self.send_response(reply.status)
        self.send_header("Content-Type", reply.content_type)
        self.send_header("Content-Length", str(len(reply.body)))
        for name, value in reply.headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(reply.body)

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, *_: Any, **__: Any) -> None:
        pass


class _KeepAliveHandler(_Handler):
    protocol_version = "HTTP/1.1"
