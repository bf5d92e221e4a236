"""`python -m bench.proxy_memory [QUERIES]`: measure the Prometheus client's memory growth behind a proxy."""

from __future__ import annotations

import http.client
import multiprocessing
import os
import sys
import threading
import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.observe.prometheus import PrometheusServer
from trimtab_controller.settings import Settings

BODY = b'{"status":"success","data":{"resultType":"vector","result":[{"metric":{"pod":"a"},"value":[1,"1"]}]}}'
WARM_UP_QUERIES = 100
GROWTH_LIMIT_MIB = 2.0


class Store(BaseHTTPRequestHandler):
    """A store that answers every query with one series."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        """Send the response."""
        body = self.body()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def body(self) -> bytes:
        """Return the response body."""
        return BODY

    def log_message(self, *_: Any) -> None:
        """Log nothing."""


def resident_mib() -> float:
    """Return this process's resident set size."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20


def main(queries: int) -> int:
    """Print the resident memory before and after the queries, and return 1 if it grew."""
    store = ThreadingHTTPServer(("127.0.0.1", 0), Store)
    upstream = http.client.HTTPConnection("127.0.0.1", store.server_port)
    forwarded = multiprocessing.Value("i", 0)

    class Proxy(Store):
        def body(self) -> bytes:
            forwarded.value += 1
            upstream.request("GET", self.path)
            return upstream.getresponse().read()

    proxy = ThreadingHTTPServer(("127.0.0.1", 0), Proxy)

    def serve() -> None:
        threading.Thread(target=store.serve_forever, daemon=True).start()
        proxy.serve_forever()

    multiprocessing.get_context("fork").Process(target=serve, daemon=True).start()
    os.environ.pop("NO_PROXY", None)
    os.environ.pop("no_proxy", None)
    os.environ["http_proxy"] = f"http://127.0.0.1:{proxy.server_port}"
    url = f"http://127.0.0.1:{store.server_port}"
    with closing(PrometheusServer(url, Settings(prometheus_url=url))) as prometheus:
        for _ in range(WARM_UP_QUERIES):
            prometheus.instant_query("up", time.time(), Deadline.after(10))
        before_mib = resident_mib()
        for _ in range(queries):
            prometheus.instant_query("up", time.time(), Deadline.after(10))
        after_mib = resident_mib()
    proxied = forwarded.value - WARM_UP_QUERIES
    print(f"{proxied} of {queries} queries went through the proxy; RSS {before_mib:.1f} -> {after_mib:.1f} MiB")
    return int(proxied != queries or after_mib - before_mib > GROWTH_LIMIT_MIB)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]) if len(sys.argv) > 1 else 10_000))
