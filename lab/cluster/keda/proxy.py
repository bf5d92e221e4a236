"""An HTTP proxy that answers the triggers of real KEDA from a test's `fetch` function, and forwards nothing itself."""

import contextlib
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

from lab.cluster.keda.scalers import Fetch, TriggerError


class TriggerProxy(ThreadingHTTPServer):
    """Serves on loopback until `stop()`.

    Attributes:
        fetch: answers each request. With None, every trigger fails.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.fetch: Fetch | None = None
        self.url = f"http://127.0.0.1:{self.server_port}"
        self._thread = threading.Thread(target=self.serve_forever, name="keda-proxy", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Close the port."""
        self.shutdown()
        self.server_close()
        self._thread.join()

    def answer(self, target: str) -> tuple[HTTPStatus, str]:
        """Return the status and the body for the absolute URL of a proxied request."""
        url, _, query = target.partition("?")
        fetch = self.fetch
        if fetch is None:
            return HTTPStatus.BAD_GATEWAY, "no test is running"
        try:
            return HTTPStatus.OK, fetch(url, dict(parse_qsl(query)))
        except TriggerError as error:
            return HTTPStatus.BAD_GATEWAY, str(error)


class _Handler(BaseHTTPRequestHandler):
    server: TriggerProxy

    def do_GET(self) -> None:
        status, body = self.server.answer(self.path)
        with contextlib.suppress(OSError):  # KEDA cancels a poll when its ScaledObject changes
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body.encode())

    def log_message(self, *_: object) -> None:
        """Suppress the access log; KEDA logs each failed trigger."""
