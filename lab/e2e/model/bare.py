"""A model server without metrics, which runs one request at a time. It logs the start and the end of each."""

import json
import signal
import sys
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

GPU = threading.Lock()


def record(event: str, number: int) -> None:
    """Append a line to the log that all pods share."""
    with Path(sys.argv[1]).open("a") as log:
        log.write(json.dumps({"event": event, "number": number}) + "\n")


class Handler(BaseHTTPRequestHandler):
    """Answers the probe at an unusual path, and any POST with its own body after the time that it states."""

    def do_GET(self) -> None:
        """Answer the probe, and nothing else."""
        self._reply(HTTPStatus.OK if self.path == "/alive" else HTTPStatus.NOT_FOUND, b"{}")

    def do_POST(self) -> None:
        """Run the model."""
        body = self.rfile.read(int(self.headers["Content-Length"]))
        job = json.loads(body)
        with GPU:
            record("start", job["number"])
            time.sleep(job["seconds"])
            record("end", job["number"])
        self._reply(HTTPStatus.OK, body)

    def _reply(self, status: HTTPStatus, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # a scale-down cuts the running job at once
    ThreadingHTTPServer(("", 8000), Handler).serve_forever()
