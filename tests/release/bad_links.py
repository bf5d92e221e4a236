"""Plays one scene through `serve` across a faulty link, in a network namespace, and prints its result as JSON."""

import json
import socket
import sys
import tempfile
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from lab.faulty_network import OWN_ADDRESS, FaultyNetwork
from lab.process import LabError, wait_until
from lab.serve import Serve

TIMEOUT_SECONDS = 120
CHUNK = b"data: " + b"a" * 20_000 + b"\n\n"
BREAK_SECONDS = 30
PAUSE_SECONDS = 80


class Handler(BaseHTTPRequestHandler):
    """`/render/SECONDS` sleeps, `/stream/CHUNKS/SECONDS` streams and then sleeps, and `/tasks` issues an id."""

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        _, route, *arguments = self.path.split("/")
        self.server.requests += 1
        if route == "stream":
            self.answer(200, b"", "text/event-stream")
            for _ in range(int(arguments[0])):
                self.wfile.write(CHUNK)
                time.sleep(0.1)
            time.sleep(float(arguments[1]))
        elif route == "tasks":
            self.server.tasks.append(str(uuid.uuid4()))
            self.answer(202, json.dumps({"task_id": self.server.tasks[-1]}).encode())
        else:
            time.sleep(float(arguments[0]))
            self.answer(200, b"{}")

    def do_GET(self):
        is_known = self.path == "/health" or self.path.rpartition("/")[2] in self.server.tasks
        self.answer(200 if is_known else 404, b"{}")

    def answer(self, status, body, content_type="application/json"):
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        if body:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    def __init__(self, network):
        super().__init__((OWN_ADDRESS, 0), Handler)
        self.host = network.add_host()
        self.url = f"http://{self.host.address}:{self.server_port}"
        self.requests = 0
        self.tasks = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, *_):
        """Ignore the connections that the scenes break."""


def send(gateway, path, method="POST"):
    """Return the status and the body."""
    with closing(HTTPConnection(OWN_ADDRESS, gateway.port, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(method, path, "{}" if method == "POST" else None)
        response = connection.getresponse()
        return response.status, response.read()


def open_request(host, gateway, path):
    client = socket.create_connection((host.address, gateway.port), TIMEOUT_SECONDS)
    client.sendall(f"POST {path} HTTP/1.0\r\nHost: a\r\nContent-Length: 2\r\n\r\n{{}}".encode())
    return client


def lost_packet(_network, gateway, servers):
    task = json.loads(send(gateway, "/tasks")[1])["task_id"]
    next(server for server in servers if server.tasks).host.loses_first_syn = True
    return [send(gateway, f"/tasks/{task}", "GET")[0] for _ in range(4)]


def short_break(_network, gateway, servers):
    with ThreadPoolExecutor() as pool:
        render = pool.submit(send, gateway, f"/render/{BREAK_SECONDS + 15}")
        time.sleep(9)  # until just before the first keepalive
        servers[0].host.is_cut = True
        time.sleep(BREAK_SECONDS)
        servers[0].host.is_cut = False
        return render.result()[0]


def vanished_server(_network, gateway, servers):
    with ThreadPoolExecutor() as pool:
        render = pool.submit(send, gateway, "/render/1000")
        wait_until(lambda: servers[0].requests, TIMEOUT_SECONDS, "the render")
        servers[0].host.is_cut = True
        cut_at = time.monotonic()
        return render.result()[0], time.monotonic() - cut_at


def vanished_client(network, gateway, _servers, path="/stream/2000/0"):
    phone = network.add_host()
    with open_request(phone, gateway, path) as client, client.makefile("rb") as response:
        response.read(len(CHUNK))
        time.sleep(1)  # to acknowledge what has arrived
        phone.is_cut = True
        cut_at = time.monotonic()
        return send(gateway, "/render/0")[0], time.monotonic() - cut_at


def vanished_idle_client(network, gateway, servers):
    return vanished_client(network, gateway, servers, "/stream/1/1000")


def paused_client(network, gateway, _servers):
    with open_request(network.add_host(), gateway, "/stream/400/0") as client, client.makefile("rb") as response:
        time.sleep(PAUSE_SECONDS)
        return response.read().count(CHUNK)


def main(scene, count):
    try:
        network = FaultyNetwork()
    except LabError as error:
        return {"unavailable": str(error)}
    servers = [Server(network) for _ in range(count)]
    urls = [server.url for server in servers]
    with (
        tempfile.TemporaryDirectory() as folder,
        Serve(Path(folder, "log"), *urls, "--slots=1", host=OWN_ADDRESS) as gateway,
    ):
        with suppress(TimeoutError):
            return {"result": globals()[scene](network, gateway, servers)}
        return {"result": "timed out"}


if __name__ == "__main__":
    json.dump(main(sys.argv[1], int(sys.argv[2])), sys.stdout)
