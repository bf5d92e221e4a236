"""A plain HTTP server behind `serve --jobs`, whose path says how it answers. It also serves as a webhook's receiver."""

import json
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import requests
from support.eventually import PATIENCE_SECONDS

ASYNC = {"Prefer": "respond-async"}
WAIT = {"Prefer": f"wait={PATIENCE_SECONDS:.0f}"}


class JobServer:
    """Echoes each POST. `/status/N` answers N, `/hold` waits for `gate`, `/crash` closes the connection, and `/html`
    returns a page. `statuses` are used up first, one for each request.
    """

    def __init__(self, key=None, port=0, model=None):
        self.requests = []
        self.statuses = []
        self.error_body = b'{"detail": "no"}'
        self.gate = threading.Event()
        server = self
        pages = {"/health": b""}
        pages |= {"/v1/models": json.dumps({"data": [{"id": model}]}).encode()} if model else {}

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                is_refused = key and self.headers["Authorization"] != f"Bearer {key}"
                self.answer(401 if is_refused else 200 if self.path in pages else 404, pages.get(self.path, b""))

            def do_POST(self):
                body = self.rfile.read(int(self.headers["Content-Length"] or 0))
                server.requests.append(SimpleNamespace(path=self.path, headers=self.headers, body=body))
                if self.path == "/hold" or b'"hold"' in body:
                    server.gate.wait()
                if server.statuses:
                    self.answer(server.statuses.pop(0), b"not now")
                elif self.path == "/crash":
                    self.connection.shutdown(socket.SHUT_RDWR)
                elif self.path.startswith("/status/") or b'"bad"' in body:
                    self.answer(int(self.path[8:]) if self.path[8:].isdigit() else 422, server.error_body)
                else:
                    self.answer(200, body, "text/html" if self.path == "/html" else self.headers["Content-Type"])

            def answer(self, status, body, content_type="application/json"):
                self.send_response(status)
                self.send_header("Content-Type", content_type or "application/octet-stream")
                self.send_header("Content-Length", str(len(body)))
                if status == 307:
                    self.send_header("Location", "/elsewhere")
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_):
                pass

        self._http = ThreadingHTTPServer(("127.0.0.1", port), Handler)
        self._http.daemon_threads = False
        self._http.handle_error = lambda *_: None  # a cancelled job closes its connection
        self.url = f"http://127.0.0.1:{self._http.server_port}"
        self._thread = threading.Thread(target=self._http.serve_forever, args=(0.02,))

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self.gate.set()
        self._http.shutdown()
        self._http.server_close()
        self._thread.join()


class JobClient:
    """Calls a gateway with fixed headers."""

    def __init__(self, url, headers=None):
        self.url = url
        self.headers = headers or {}

    def call(self, method, path, headers=None, **options):
        headers = self.headers | (headers or {})
        return requests.request(
            method, self.url + path, headers=headers, timeout=2 * PATIENCE_SECONDS, allow_redirects=False, **options
        )

    def post(self, path="/predict", headers=None, **options):
        return self.call("POST", path, ASYNC | (headers or {}), **options)

    def submit(self, path="/predict", headers=None, **options):
        response = self.post(path, headers, **options)
        assert response.status_code == 202, response.text
        return response.headers["Location"]

    def status(self, location):
        return self.call("GET", location).json()

    def wait(self, location):
        return self.call("GET", location, WAIT).json()

    def result(self, location):
        return self.call("GET", f"{location}/result", WAIT)


def jsonl(bodies, url="/v1/embeddings"):
    lines = ({"custom_id": f"line-{n}", "method": "POST", "url": url, "body": body} for n, body in enumerate(bodies))
    return "".join(json.dumps(line) + "\n" for line in lines).encode()


def error_of(response):
    return response.status_code, response.json()["error"]["code"]
