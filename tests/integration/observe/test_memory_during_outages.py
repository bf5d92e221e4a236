"""The controller's memory stays level while its dependencies break off every response."""

import json
import os
import re
import socket
import socketserver
import subprocess
import sys
import threading
from contextlib import contextmanager

from bench.tick_cost import controller, fleet
from lab.cluster.emulator.emulator import write_kubeconfig
from lab.gateway import ROOT

TICKS = 300
WARM_UP_TICKS = 5
MAX_GROWTH_MIB = 10
PART = b" " * 2**19
"""What arrives of each response. If one were kept in each tick, memory would grow by 150 MiB."""
HTTP_HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % (2 * len(PART))
REDIS_HEAD = b"*2\r\n$%d\r\n%s\r\n$100\r\n" % (len(PART), PART)


def redis_handshake(request):
    """Return the reply to a command that sets up a Redis connection; empty for any other request."""
    if request.endswith(b"\r\nHELLO\r\n"):
        return b"*2\r\n+mode\r\n+standalone\r\n"
    if b"\r\nHELLO\r\n" in request:
        return b"%1\r\n+proto\r\n:3\r\n"
    return b"+OK\r\n" * request.count(b"\r\nCLIENT\r\n")


@contextmanager
def breaking_off(response):
    """Run a server that closes each connection after this incomplete response. It counts them in `calls`."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            request = self.request.recv(1 << 16)
            while reply := redis_handshake(request):
                self.request.sendall(reply)
                request = self.request.recv(1 << 16)
            if not request:
                return
            server.calls += 1
            self.request.sendall(response)
            self.request.shutdown(socket.SHUT_WR)
            while self.request.recv(1 << 16):
                pass

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.calls = 0
        server.address = f"127.0.0.1:{server.server_address[1]}"
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def test_memory_stays_level_while_every_call_fails_midway(tmp_path, record_property):
    fleet.write_policies(tmp_path / "policies", fleet.make_mixed_fleet("models"))
    as_in_the_image = dict(re.findall(r"(MALLOC_\w+)=(\d+)", (ROOT / "Dockerfile").read_text()))
    times = "".join(f"{1_800_000_000 + 15 * tick}\n" for tick in range(WARM_UP_TICKS + TICKS))
    with (
        breaking_off(HTTP_HEAD + PART) as kubernetes,
        breaking_off(HTTP_HEAD + PART) as prometheus,
        breaking_off(REDIS_HEAD) as redis,
    ):
        kubeconfig = write_kubeconfig(tmp_path / "kubeconfig", f"http://{kubernetes.address}")
        arguments = [tmp_path / "policies", f"http://{prometheus.address}", f"redis://{redis.address}", kubeconfig]
        command = [sys.executable, "-P", controller.__file__, *arguments]
        done = subprocess.run(
            command, input=times, env=os.environ | as_in_the_image, capture_output=True, text=True, check=False
        )
    assert done.returncode == 0, done.stderr
    peaks = [json.loads(line)["peak_mib"] for line in done.stdout.splitlines()]
    growth_mib = peaks[-1] - peaks[WARM_UP_TICKS - 1]
    record_property("growth_mib", growth_mib)
    assert min(kubernetes.calls, prometheus.calls, redis.calls) >= TICKS
    assert growth_mib <= MAX_GROWTH_MIB
