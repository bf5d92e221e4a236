"""A real Redis that can be stopped, hung and started again, and model servers that misbehave on request."""

import json
import os
import re
import signal
import subprocess
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from support.eventually import PATIENCE_SECONDS
from support.redis_lab import oldest_redis
from support.redis_lab import until as eventually

from lab.ports import free_port
from trimtab import AsyncBalancer
from trimtab.contract import Endpoint, Keys, ranking_document

POLICY = "models/model-service"


class RedisLab:
    """One redis-server process on one port."""

    def __init__(self, folder):
        self.folder, self.port, self.process = folder, free_port(), None
        self.keys = Keys(POLICY)
        self.client = redis.Redis(
            port=self.port,
            decode_responses=True,
            socket_timeout=PATIENCE_SECONDS,
            retry=Retry(NoBackoff(), 0),
            health_check_interval=0,
        )

    @property
    def url(self):
        return f"redis://127.0.0.1:{self.port}/0"

    def start(self, *more):
        options = ["--bind", "127.0.0.1", "--save", "", "--appendonly", "no", "--dir", str(self.folder)]
        self.process = subprocess.Popen(
            [oldest_redis(), "--port", str(self.port), *options, *more], stdout=subprocess.DEVNULL
        )
        eventually(self._answers)

    def _answers(self):
        with suppress(redis.ConnectionError):
            return self.client.ping()

    def stop(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None
        self.client.close()

    def start_cluster(self):
        """A cluster of one node: what a client must do differently is all there."""
        self.start("--cluster-enabled", "yes", "--cluster-config-file", "nodes.conf")
        self.client.execute_command("CLUSTER", "ADDSLOTS", *range(16384))
        eventually(lambda: re.search(r"cluster_state\W+ok", str(self.client.execute_command("CLUSTER INFO"))))

    def hang(self):
        os.kill(self.process.pid, signal.SIGSTOP)
        eventually(self.hung)

    def hung(self):
        return Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"

    def go_on(self):
        os.kill(self.process.pid, signal.SIGCONT)

    def publish(self, seq, weights, *, announce=True, valid_for=600.0, states=None, ago=0.0, **more):
        rows = [
            Endpoint(name, name, rank, weight, (states or {}).get(name, "serving" if weight else "ejected"))
            for rank, (name, weight) in enumerate(weights.items(), start=1)
        ]
        text = ranking_document(
            policy=POLICY,
            seq=seq,
            published_at=time.time() - ago,
            valid_for=valid_for,
            limit=None,
            panic=False,
            endpoints=rows,
            **more,
        )
        self.client.set(self.keys.ranking, text, ex=600)
        if announce:
            self.client.publish(self.keys.changed, seq)

    def rows(self):
        return {field for field in self.client.hkeys(self.keys.inflight) if field != "total"}


class BlockingBalancer:
    """A started `AsyncBalancer` with the blocking methods of `Balancer`. Its event loop runs in another thread."""

    def __init__(self, loop_thread, *arguments, **options):
        self._loop_thread = loop_thread
        self._balancer = AsyncBalancer(*arguments, **options)
        self.__enter__()

    def __getattr__(self, name):
        return getattr(self._balancer, name)

    def pick(self, **options):
        picked = self._balancer.pick(**options)
        return self._loop_thread.run(picked) if "wait_seconds" in options else picked

    def close(self):
        self._loop_thread.run(self._balancer.close())

    def __enter__(self):
        self._loop_thread.run(self._balancer.start())
        return self

    def __exit__(self, *_):
        self.close()


TOKEN = b'data: {"choices": [{"delta": {"content": "an error\\ndata: {\\"error\\": {"}}]}\n\n'
ENDINGS = {
    "done": [b"data: [DONE]\n\n"],
    "error": [b'data: {"err', b'or": {"message": "the engine failed", "code": 500}}\n\n', b"data: [DONE]\n\n"],
    "anthropic": [b"event: error\r\n", b'data: {"message": "overloaded"}\r\n\r\n'],
    "responses": [b'data: {"type": "response.failed", "response": {}}\n\n'],
    "invalid": [b'data: {"error": {"message": "the prompt is too long", "code": 400}}\n\n'],
    "cut": [],
}
"""The chunks with which `/events/NAME` ends its stream, after some tokens."""


class Model(BaseHTTPRequestHandler):
    """A test server whose behaviour is chosen by the request path.

    `/ok`, `/status/503`, `/refused-by/one`, `/break` (closes without a response), `/stream` (chunks until stopped),
    `/move` and `/whole/move` (redirects), and `/v1/responses` (stored responses).
    """

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True  # otherwise each body waits 40 ms for the delayed ACK of its headers

    def handle_one_request(self):
        with suppress(ConnectionError):
            super().handle_one_request()

    def _answer(self):
        body = self._read_body()
        if self.path != "/health" and self.headers["User-Agent"] != "trimtab":  # the gateway's own calls
            self.server.seen.append((self.command, self.path, self.headers["Host"], body))
        path = self.path.partition("?")[0]
        if path.endswith("/break") or self.server.broken:
            self.close_connection = True
            self.connection.close()
            return
        if "/v1/responses" in path:
            self._answer_responses_api(path, json.loads(body or "{}"))
            return
        if "/events/" in path:
            self._send_events(path.rpartition("/")[2])
            return
        if path.endswith("/stream"):
            self.send_response(200)
            self.send_header("Transfer-Encoding", "chunked")
            self.end_headers()
            self.wfile.write(b"5\r\nhello\r\n")
            self.wfile.flush()
            self.server.go_on.wait()
            self.wfile.write(b"5\r\nworld\r\n0\r\n\r\n")
            return
        status = int(path.rpartition("/")[2]) if "/status/" in path else 302 if path.endswith("/move") else 200
        if path == f"/refused-by/{self.server.name}" or path.startswith("/unavailable/"):
            status = 503
        answer = b'{"from": "%s"}' % self.server.name.encode()
        self.send_response(status)
        if status == 302:
            self.send_header("Location", f"http://{self.headers['Host']}/ok" if path == "/whole/move" else "/ok")
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(answer)

    def _read_body(self):
        if "chunked" not in self.headers.get("Transfer-Encoding", ""):
            return self.rfile.read(int(self.headers.get("Content-Length") or 0))
        chunks = []
        while size := int(self.rfile.readline(), 16):
            chunks.append(self.rfile.read(size + 2)[:size])
        self.rfile.readline()
        return b"".join(chunks)

    def _answer_responses_api(self, path, request):
        """Store a response under an id that names this server, and answer 404 for another server's."""
        wanted = request.get("previous_response_id") or path.partition("/v1/responses/")[2]
        response = {"id": f"resp_{self.server.server_port}_{len(self.server.seen)}", "from": self.server.name}
        self.send_response(200 if not wanted or wanted.startswith(f"resp_{self.server.server_port}_") else 404)
        text = json.dumps(response)
        if request.get("stream"):
            text = f"event: response.created\ndata: {json.dumps({'response': response})}\n\n"
        self.send_header("Content-Type", "text/event-stream" if request.get("stream") else "application/json")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        middle = text.index("resp_") + 3
        for chunk in (text[:middle].encode(), text[middle:].encode(), b""):
            self.wfile.write(b"%x\r\n%s\r\n" % (len(chunk), chunk))

    def _send_events(self, ending):
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream; charset=utf-8")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        if ending == "never":
            self.server.go_on.wait()
            return
        for chunk in (TOKEN, TOKEN, *ENDINGS[ending]):
            self.wfile.write(b"%x\r\n%s\r\n" % (len(chunk), chunk))
        if ending == "cut":
            self.close_connection = True
        else:
            self.wfile.write(b"0\r\n\r\n")

    do_GET = do_POST = do_HEAD = do_PUT = _answer

    def log_message(self, *_):
        pass


class ModelServer(ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self, name):
        super().__init__(("127.0.0.1", 0), Model)
        self.name, self.seen, self.broken, self.go_on = name, [], False, threading.Event()
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True).start()

    def handle_error(self, *_):
        pass
