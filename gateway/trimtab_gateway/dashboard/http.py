"""The gateway's HTTP routes: the dashboard under `PREFIX`, and the metrics at every other path."""

import asyncio
import socket
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from http import HTTPStatus
from threading import Thread
from typing import Any
from urllib.parse import unquote

from prometheus_client import CollectorRegistry, make_wsgi_app

from trimtab_common.dashboard import CONTENT_TYPES, read_page_file
from trimtab_common.dashboard.server import METHOD_NOT_ALLOWED, Limits, Request, Response, Server, encode_json
from trimtab_gateway.dashboard.viewer import Viewer
from trimtab_gateway.grpc.listener import bind_sockets
from trimtab_gateway.request.operators import Operators

PREFIX = "/trimtab/"
LIMITS = Limits(connections=512, request_bytes=131_072, request_seconds=10.0, response_seconds=10.0)
"""`serve` offers these routes to all its clients, so there is room for many, and for any headers that Envoy accepts."""


class HttpServer(Server):
    """The metrics and dashboard server. It binds on construction, which may raise `OSError`.

    Args:
        read_services: returns the dashboard's data. Like `registry`, it raises `TimeoutError` if the gateway hangs.
        read_jobs: returns how many jobs each service can take, and may raise `TimeoutError`. None without `--jobs`.
        operators: who sees the ids and errors of jobs.
    """

    def __init__(
        self,
        host: str,
        port: int,
        registry: CollectorRegistry,
        read_services: Callable[[Viewer], Mapping[str, Any]],
        read_jobs: Callable[[Viewer], Mapping[str, Any]] | None = None,
        *,
        operators: Operators = Operators.ALL,
    ) -> None:
        listener, *unused_sockets = bind_sockets(host, port)
        for unused in unused_sockets:
            unused.close()
        super().__init__(listener, self._route, LIMITS)
        self._metrics_app = make_wsgi_app(registry)
        self._operators = operators
        self._documents = {"services": read_services, "api/jobs": read_jobs}

    def mirror(self, listener: socket.socket) -> Server:
        """Return a server for the same routes on another socket, which starts and stops independently."""
        return Server(listener, self._route, LIMITS)

    async def _route(self, request: Request) -> Response:
        """Answer a request to the metrics or the dashboard."""
        path = "/" + unquote(request.path).lstrip("/")
        is_browser_at_root = path == "/" and "text/html" in request.headers.get("accept", "")
        if is_browser_at_root or f"{path}/" == PREFIX:
            # The location is relative, so that it also holds behind a proxy that adds a prefix.
            return Response(HTTPStatus.FOUND, b"", headers={"Location": PREFIX.removeprefix("/")})
        if not path.startswith(PREFIX):
            return await _answer_in_thread(lambda: self._scrape(request))
        if request.method not in ("GET", "HEAD"):
            return METHOD_NOT_ALLOWED
        name = path.removeprefix(PREFIX)
        if name in CONTENT_TYPES:
            return Response(HTTPStatus.OK, read_page_file(__package__, name), CONTENT_TYPES[name])
        if read := self._documents.get(name):
            is_operator = self._operators.includes(request.headers, request.peer_ip)
            viewer = Viewer.from_headers(request.headers, is_operator=is_operator)
            return await _answer_in_thread(lambda: encode_json(read(viewer)))
        return Response(HTTPStatus.NOT_FOUND, f"try {PREFIX} or /metrics\n".encode())

    def _scrape(self, request: Request) -> Response:
        """Answer with the Prometheus client's own handler, which negotiates the format and the compression."""
        environ = {
            "REQUEST_METHOD": request.method,
            "PATH_INFO": request.path,
            "QUERY_STRING": request.query,
            "HTTP_ACCEPT": request.headers.get("accept"),
            "HTTP_ACCEPT_ENCODING": request.headers.get("accept-encoding"),
        }
        heads = []
        chunks = self._metrics_app(environ, lambda status, headers: heads.append((status, headers)))
        status, headers = heads[0]
        return Response(HTTPStatus(int(status[:3])), b"".join(chunks), headers=dict(headers))


async def _answer_in_thread(answer: Callable[[], Response]) -> Response:
    """Call a function that waits for the picker. Unlike an executor's threads, a daemon cannot delay the exit."""
    result: Future[Response] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        """Set the result."""
        try:
            result.set_result(answer())
        except TimeoutError:
            result.set_result(Response(HTTPStatus.SERVICE_UNAVAILABLE, b"the gateway's event loop does not respond\n"))
        except Exception as error:  # noqa: BLE001 - raised again in the server's thread
            result.set_exception(error)

    Thread(target=run, name="http-reader", daemon=True).start()
    return await asyncio.wrap_future(result)
