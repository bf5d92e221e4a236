"""Real Prometheus and Redis, and small servers that misbehave. All on free loopback ports."""

import contextlib
import http.server
import json
import shutil
import subprocess
import threading
import time

import pytest
import redis
import requests
from support import past
from support.eventually import PATIENCE_SECONDS
from support.refusing import refusing_socket

from lab.ports import free_port
from trimtab_common.policy.schema import LoadPolicy


def make_policy(name="svc", *, selector=None, key="pod", endpoint="http://{pod}:8000", signals=None, **spec):
    return LoadPolicy.model_validate(
        {
            "apiVersion": "trimtab/v1",
            "kind": "LoadPolicy",
            "metadata": {"name": name, "namespace": "models"},
            "spec": {
                "instances": {"selector": selector or {"service": name}, "key": key, "endpoint": endpoint},
                "signals": signals or {"rate": {"query": "sum by ($by) (demo_rate{$selector})"}},
                **spec,
            },
        }
    )


@pytest.fixture(scope="session")
def policy():
    return make_policy


def wait_until(condition):
    """Polls a condition of another process, which nothing else announces."""
    until = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < until:
        with contextlib.suppress(OSError, redis.RedisError):
            found = condition()
            if found:
                return found
        time.sleep(0.05)
    raise AssertionError("the condition did not come true")


@pytest.fixture(name="wait_until", scope="session")
def wait_until_fixture():
    return wait_until


@pytest.fixture
def refusing_address():
    with refusing_socket() as address:
        yield address


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True  # or each reply waits 40 ms for a delayed ACK

    def do_GET(self):
        self.server.requests.append((self.path, dict(self.headers)))
        self.server.behave(self)

    def reply(self, body, status=200, content_type="application/json", **headers):
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Server(http.server.ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self, behave, context=None):
        super().__init__(("127.0.0.1", 0), Handler)
        self.behave, self.requests, self.released = behave, [], threading.Event()
        if context is not None:
            self.socket = context.wrap_socket(self.socket, server_side=True)
        self.scheme = "https" if context else "http"
        threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True).start()

    @property
    def url(self):
        return f"{self.scheme}://127.0.0.1:{self.server_address[1]}"

    def handle_error(self, *_):
        """A client that hangs up is the point of half of these tests."""

    def stop(self):
        self.released.set()
        self.shutdown()
        self.server_close()


@pytest.fixture
def serve():
    """Starts a server whose every reply is made by `behave(handler)`."""
    servers = []

    def start(behave, context=None):
        servers.append(Server(behave, context))
        return servers[-1]

    yield start
    for server in servers:
        server.stop()


@contextlib.contextmanager
def process(*command, cwd):
    with (cwd / "output.log").open("wb") as log:
        running = subprocess.Popen(command, stdout=log, stderr=log, cwd=cwd)
        try:
            yield running
        finally:
            running.kill()
            running.wait()


@pytest.fixture(scope="module")
def backfilled_prometheus(tmp_path_factory):
    """Start a real Prometheus preloaded with OpenMetrics history and no scrape targets, and return its URL."""
    if shutil.which("prometheus") is None:
        pytest.fail("prometheus is not installed: make tools")
    with contextlib.ExitStack() as stack:

        def start(text, *more):
            folder, port = tmp_path_factory.mktemp("backfilled"), free_port()
            if text:
                past.fill(folder, text)
            (folder / "prometheus.yml").write_text(json.dumps({"scrape_configs": []}))
            flags = (
                "--config.file=prometheus.yml",
                "--storage.tsdb.path=data",
                f"--web.listen-address=127.0.0.1:{port}",
                *more,
            )
            stack.enter_context(process("prometheus", *flags, cwd=folder))
            url = f"http://127.0.0.1:{port}"
            wait_until(lambda: requests.get(f"{url}/-/ready", timeout=2).ok)
            return url

        yield start


@pytest.fixture
def redis_server(tmp_path):
    """Starts a real redis-server with extra flags; returns its port."""
    if shutil.which("redis-server") is None:
        pytest.fail("redis-server is not installed: make tools")
    with contextlib.ExitStack() as stack:

        def start(*flags):
            port = free_port()
            flags = ("--save", "", "--bind", "127.0.0.1", "--port", str(port), *flags)
            stack.enter_context(process("redis-server", *flags, cwd=tmp_path))
            with redis.Redis(port=port, socket_timeout=PATIENCE_SECONDS) as client:
                wait_until(client.ping)
            return port

        yield start


@pytest.fixture
def redis_client(redis_server):
    with redis.Redis(port=redis_server(), decode_responses=True, socket_timeout=PATIENCE_SECONDS) as client:
        yield client
