"""Stand-ins for OpenAI-style servers, and a Redis in which a test plays the controller."""

import json
import re
import threading
import time
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import requests
from support.eventually import PATIENCE_SECONDS, eventually

from lab.gateway import Gateway, set_picker_timeouts
from lab.ports import free_port
from lab.redis import RedisServer
from trimtab.contract import Endpoint, Keys, policy_index_key, ranking_document
from trimtab_gateway.profiles.catalog import shipped_profiles

NAMESPACE = "models"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def do_GET(self):
        if self.path == "/health":
            self.reply(self.server.health_status, {})
        elif self.path in ("/metrics", "/openapi.json", *shipped_profiles().app_paths()):
            self.reply(404, {"server": self.server.name})
        elif self.path != "/v1/models":
            self.do_POST()
        elif self.server.models is None:
            self.reply(404, {})
        elif self.server.api_key and self.headers["Authorization"] != f"Bearer {self.server.api_key}":
            self.reply(401, {})
        else:
            self.reply(200, {"data": [{"id": name, "max_model_len": 4096} for name in self.server.models]})

    def do_POST(self):
        server = self.server
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        named = re.findall(rb'(?:"model": ?"|name="model"\r\n\r\n)([^"\r]*)', body)
        model = named[-1].decode() if named else None
        with server.fleet.lock:
            server.fleet.arrivals.append((server.name, self.headers.get("X-Tag")))
            server.fleet.wrong += model is not None and server.models is not None and model not in server.models
        if server.status != 200:
            self.reply(server.status, {})
        elif re.search(rb'"stream": ?true', body):
            with suppress(OSError):
                self.stream()
        else:
            server.fleet.work()
            with suppress(OSError):
                self.reply(200, {"server": server.name, "path": self.path, "bytes": len(body)})

    def stream(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        if self.path.endswith("/responses"):
            self.chunk(b'event: response.created\ndata: {"type": "response.created"}\n\n')
        assert self.server.first_tokens.acquire(timeout=PATIENCE_SECONDS)
        self.chunk(b'data: {"choices": [{"delta": {"content": "a"}}]}\n\n')
        self.server.fleet.work()
        self.chunk(b"data: [DONE]\n\n")
        self.chunk(b"")

    def chunk(self, data):
        self.wfile.write(b"%x\r\n%s\r\n" % (len(data), data))

    def reply(self, status, document):
        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingHTTPServer):
    """Lists `models`, or answers 404 there if that is None. A stream's first token waits for `first_tokens`."""

    request_queue_size = 512

    def __init__(self, fleet, name, models, handler):
        super().__init__(("127.0.0.1", 0), handler)
        self.fleet, self.name, self.models = fleet, name, models
        self.status = self.health_status = 200
        self.api_key = ""
        self.first_tokens = threading.Semaphore(0)
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def handle_error(self, *_):
        """Ignore connections that Envoy has reset."""


class Fleet(ExitStack):
    """Servers, Redis and gateways. While `gate` is closed, no request finishes."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.redis_server = self.enter_context(RedisServer.start(folder / "redis"))
        self.redis = self.enter_context(self.redis_server.client())
        self.lock = threading.Lock()
        self.gate = threading.Event()
        self.gate.set()
        self.arrivals = []
        self.wrong = self.running = self.most_running = self._seq = 0
        self.metrics_ports = {}

    def close(self):
        self.gate.set()
        super().close()

    def work(self):
        """Count a request as running until the gate is open."""
        with self.lock:
            self.running += 1
            self.most_running = max(self.most_running, self.running)
        self.gate.wait(PATIENCE_SECONDS)
        with self.lock:
            self.running -= 1

    def server(self, name, models=None, handler=Handler):
        server = Server(self, name, models, handler)
        self.callback(server.server_close)
        self.callback(server.shutdown)
        self.callback(server.first_tokens.release, 1000)
        return server

    def publish(self, name, servers, limit=None, engines=None, **fields):
        """Publish a policy's ranking of these servers or URLs, and list the policy in its namespace."""
        keys = Keys(f"{NAMESPACE}/{name}")
        urls = [getattr(server, "url", server) for server in servers]
        rows = [Endpoint(url, url, rank, 1 / len(urls), "serving", engines=engines) for rank, url in enumerate(urls, 1)]
        self._seq += 1
        timing = {"seq": self._seq, "published_at": time.time(), "valid_for": 3600}
        document = ranking_document(policy=keys.policy, endpoints=rows, limit=limit, panic=False, **timing, **fields)
        if limit is not None:
            self.redis.set(keys.limit, limit)
        self.redis.set(keys.ranking, document)
        self.redis.publish(keys.changed, self._seq)
        self.redis.zadd(policy_index_key(NAMESPACE), {name: time.time() + 3600})

    def gateway(self, target=f"--namespace={NAMESPACE}", *flags, redis_timeout_seconds=PATIENCE_SECONDS, change=None):
        port = free_port()
        flags = [*flags, f"--redis-timeout-seconds={redis_timeout_seconds}", f"--metrics-listen=127.0.0.1:{port}"]
        folder = self.folder / f"gateway-{port}"
        change = change or be_patient
        gateway = self.enter_context(Gateway(folder, target, self.redis_server.url, change=change, flags=flags))
        self.metrics_ports[gateway] = port
        return gateway

    def metric(self, gateway, name, label=""):
        """Return the sum of a picker's series that have this name and this text among their labels."""
        text = requests.get(f"http://127.0.0.1:{self.metrics_ports[gateway]}", timeout=PATIENCE_SECONDS).text
        lines = [line for line in text.splitlines() if line.startswith(f"trimtab_gateway_{name}{{") and label in line]
        return sum(float(line.rpartition(" ")[2]) for line in lines)

    def await_waiting(self, count, *gateways):
        eventually(lambda: sum(self.metric(gateway, "waiting_requests") for gateway in gateways) == count)


def be_patient(config):
    """Keep Envoy from bypassing the picker just because the machine is slow."""
    set_picker_timeouts(config, PATIENCE_SECONDS)


def post(gateway, path="/v1/chat/completions", headers=None, **body):
    return requests.post(gateway.url + path, json=body, headers=headers, timeout=PATIENCE_SECONDS)


def get(gateway, path, headers=None):
    return requests.get(gateway.url + path, headers=headers, timeout=PATIENCE_SECONDS)
