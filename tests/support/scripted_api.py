"""A small HTTP server on loopback that answers as scripted: an API server's refusals and its ways to hang."""

import json
import threading
from collections import deque
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from urllib.parse import parse_qsl, urlsplit

import urllib3

DRIP_SECONDS = 0.125
VIRTUAL_DRIPS = 8
"""In virtual time a response drips for one second, so a client's limit must be longer than that."""

_OK = b"HTTP/1.1 200 OK\r\n"
STALLS = {
    "hang": (b"", b""),
    "drip_status_line": (b"", b"H"),
    "drip_headers": (_OK + b"X-Padding: ", b"x"),
    "stall_body": (_OK + b"Content-Length: 100000\r\n\r\n", b""),
    "drip_body": (_OK + b"Content-Length: 100000\r\n\r\n", b" "),
    "drip_chunks": (_OK + b"Transfer-Encoding: chunked\r\n\r\n", b"1\r\n \r\n"),
    "drip_unsized": (_OK + b"Connection: close\r\n\r\n", b" "),
}
"""The ways never to finish a response: what is sent at once, and what is sent at each interval."""


@dataclass
class Request:
    method: str
    path: str
    query: dict
    body: object
    headers: dict


@dataclass
class Answer:
    """`how` is `answer`, `close`, or a key of `STALLS`."""

    status: int = 200
    body: object = field(default_factory=dict)
    headers: dict = field(default_factory=dict)
    how: str = "answer"


def refusal(status, message, *, causes=(), headers=None):
    body = {
        "kind": "Status",
        "status": "Failure",
        "code": status,
        "message": message,
        "details": {"causes": list(causes)},
    }
    return Answer(status, body, dict(headers or {}))


def field_conflict(*managers, field=".spec.minReplicas"):
    causes = [
        {"reason": "FieldManagerConflict", "message": f'conflict with "{name}" using autoscaling/v2', "field": field}
        for name in managers
    ]
    return refusal(409, f"Apply failed with {len(causes)} conflict(s)", causes=causes)


class ScriptedApi:
    """Answers from `script` first, then by `handler(request) -> Answer | None`, then 404.

    With a virtual `clock`, a stalled response moves the time forward to the client's time limit.
    """

    def __init__(self, clock=None):
        self._clock = clock
        self.requests = []
        self.script = deque()
        self.handler = lambda _request: None
        self._released = threading.Event()
        outer = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True  # or each body waits 40 ms for the acknowledgement of its headers

            def _serve(self):
                outer._serve(self)

            do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = _serve

            def log_message(self, *args):
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.handle_error = lambda *_: None  # clients that were cut leave resets behind
        self._server.daemon_threads = True
        self._thread = threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True)
        self._thread.start()
        self.url = f"http://127.0.0.1:{self._server.server_address[1]}"

    def close(self):
        self._released.set()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def sent(self, method):
        return [request for request in self.requests if request.method == method]

    def _serve(self, http):
        size = int(http.headers.get("Content-Length") or 0)
        raw = http.rfile.read(size)
        parts = urlsplit(http.path)
        request = Request(
            http.command, parts.path, dict(parse_qsl(parts.query)), json.loads(raw) if raw else None, dict(http.headers)
        )
        self.requests.append(request)
        answer = self.script.popleft() if self.script else self.handler(request)
        answer = answer or refusal(404, f"{request.path} not found")
        try:
            self._send(http, answer)
        except OSError:
            http.close_connection = True

    def _send(self, http, answer):
        if answer.how != "answer":
            http.close_connection = True
            if answer.how != "close":
                self._stall(http.wfile, *STALLS[answer.how])
            return
        body = answer.body if isinstance(answer.body, bytes) else json.dumps(answer.body).encode()
        http.send_response(answer.status)
        http.send_header("Content-Type", "application/json")
        for name, value in answer.headers.items():
            http.send_header(name, value)
        http.send_header("Content-Length", str(len(body)))
        http.end_headers()
        http.wfile.write(body)

    def _stall(self, wire, head, drip):
        """Send `head`, then `drip` at intervals, and never finish the response."""
        wire.write(head)
        if self._clock is None:
            while not self._released.wait(DRIP_SECONDS):
                wire.write(drip)
            return
        for _ in range(VIRTUAL_DRIPS):
            self._clock.call_later(DRIP_SECONDS, lambda: wire.write(drip))
            self._clock.fire_next_timer()
        # Only the client's own time limit is left. If it has none, this raises and the connection is closed.
        self._clock.fire_next_timer()
        self._released.wait()


def fake_client(url, token=None):
    """What KubeApi needs of an ApiClient, without importing half a second of generated code."""
    auth = {"BearerToken": {"value": f"Bearer {token}"}} if token else {}
    configuration = SimpleNamespace(host=url, auth_settings=lambda: auth)
    return SimpleNamespace(configuration=configuration, rest_client=SimpleNamespace(pool_manager=urllib3.PoolManager()))
