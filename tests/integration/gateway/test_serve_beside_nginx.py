"""Slow, paused and uncommon clients get the same from `serve` as from real nginx, but for the listed differences."""

import os
import shutil
import threading
import time
from typing import NamedTuple

import pytest
from integration.gateway.model_fleet import Fleet
from integration.gateway.wire import KEY, LARGE_BYTES, PAUSE_SECONDS, Exchange, Speech, chunk, connect, head
from support.eventually import eventually

from lab.ports import free_port
from lab.process import Process, tcp_ready
from lab.serve import Serve

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("beside_nginx")]

NGINX_CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_max_body_size 0;
    # Only root may write to the default folders.
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    scgi_temp_path temp;
    uwsgi_temp_path temp;
    server {{
        listen 127.0.0.1:{port};
        if ($http_authorization != "Bearer {key}") {{ return 401; }}
        location / {{
            proxy_pass {url};
            proxy_http_version 1.1;
        }}
    }}
}}
"""


class Difference(NamedTuple):
    nginx: object
    serve: object
    reason: str


GET = "GET /speak?bytes=5"
POST = "POST /speak"
DOWNLOAD = f"GET /speak?bytes={LARGE_BYTES}"
CLOSE = "Connection: close"
CHUNKED = "Transfer-Encoding: chunked"
FORM = "Content-Type: multipart/form-data; boundary=B"
TLS_OFFER = ("Upgrade: TLS/1.2", "Connection: Upgrade")
MANY_HEADERS = [f"X-{number}: a" for number in range(120)]
PIECES = [bytes(100_000)] * 5
CHUNKS = [*map(chunk, PIECES), chunk(b"")]
LENGTH = "Content-Length: 500000"
SMALL = (200, 5)
ECHOED = (200, 500_000)
WHOLE = (200, LARGE_BYTES)

EXCHANGES = {
    "slow reader, closing": (Exchange(head(DOWNLOAD, CLOSE), read_gap_seconds=0.02), WHOLE),
    "paused reader, closing": (Exchange(head(DOWNLOAD, CLOSE), pause_seconds=PAUSE_SECONDS), WHOLE),
    "paused reader, keep-alive": (Exchange(head(DOWNLOAD), pause_seconds=PAUSE_SECONDS), WHOLE),
    "paused stream, HTTP/1.0": (
        Exchange(head(f"{DOWNLOAD}&stream", version="1.0"), pause_seconds=PAUSE_SECONDS),
        WHOLE,
    ),
    "server dies in a body": (Exchange(head(f"{DOWNLOAD}&die")), "cut"),
    "server dies in a stream": (Exchange(head(f"{DOWNLOAD}&stream&die")), "cut"),
    "slow upload": (Exchange(head(POST, LENGTH, FORM), PIECES, send_gap_seconds=0.1), ECHOED),
    "slow chunked form": (Exchange(head(POST, CHUNKED, FORM), CHUNKS, send_gap_seconds=0.1), ECHOED),
    "chunked audio": (Exchange(head(POST, CHUNKED, "Content-Type: audio/wav"), CHUNKS), ECHOED),
    "empty chunked form": (Exchange(head(POST, CHUNKED, FORM), [chunk(b"")]), (200, 0)),
    "chunk extension and trailer": (
        Exchange(head(POST, CHUNKED, FORM), [b"5;a=b\r\nhello\r\n0\r\nA: b\r\n\r\n"]),
        SMALL,
    ),
    "100-continue": (Exchange(head(POST, LENGTH, "Expect: 100-continue"), PIECES), ECHOED),
    "100-continue, chunked": (Exchange(head(POST, CHUNKED, FORM, "Expect: 100-continue"), CHUNKS), ECHOED),
    "wrong key, before the body": (Exchange(head(POST, LENGTH, key="wrong")), 401),
    "wrong key, unfinished chunks": (Exchange(head(POST, CHUNKED, key="wrong") + chunk(b"a")), 401),
    "server refuses unread body": (Exchange(head(f"{POST}?refuse", "Content-Length: 5") + b"hello"), 413),
    "POST without a length": (Exchange(head(POST)), (200, 0)),
    "GET with a body": (Exchange(head("GET /speak", "Content-Length: 5"), [b"hello"]), SMALL),
    "HEAD": (Exchange(head("HEAD /speak?bytes=5")), (200, 0)),
    "absolute URL": (Exchange(head("GET http://localhost/speak?bytes=5")), SMALL),
    "offer of TLS": (Exchange(head(GET, *TLS_OFFER)), SMALL),
    "offer of TLS, upload": (Exchange(head(POST, LENGTH, *TLS_OFFER), PIECES), ECHOED),
    "offer of HTTP/2": (Exchange(head(GET, "Upgrade: h2c", "Connection: Upgrade")), SMALL),
    "no Host": (Exchange(b"GET /speak HTTP/1.1\r\n\r\n"), 400),
    "invalid length": (Exchange(head(POST, "Content-Length: five")), 400),
    "length and chunks": (Exchange(head(POST, LENGTH, CHUNKED)), 400),
    "invalid chunk": (
        Exchange(head(POST, CHUNKED, FORM) + b"five\r\n"),
        Difference(400, "cut", "Envoy closes while a filter holds its 400"),
    ),
    "raw UTF-8 in the query": (
        Exchange(head(f"{GET}&text=café")),
        Difference(SMALL, 400, "Envoy requires percent-encoding"),
    ),
    "120 headers, upload": (
        Exchange(head(POST, LENGTH, *MANY_HEADERS, key="wrong")),
        Difference(401, 431, "Envoy accepts 100 headers"),
    ),
    "cookie of 20 kB": (
        Exchange(head(GET, f"Cookie: {'a' * 20_000}")),
        Difference(400, SMALL, "nginx accepts 8 KiB in a line"),
    ),
    "cookie of 70 kB": (
        Exchange(head(GET, f"Cookie: {'a' * 70_000}")),
        Difference(400, 431, "Envoy uses the specific status"),
    ),
}


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("beside_nginx")) as fleet:
        yield fleet


@pytest.fixture(scope="module")
def server(fleet):
    return fleet.server("speech", handler=Speech)


@pytest.fixture(scope="module")
def nginx(fleet, server):
    program = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip("nginx is not installed: hack/tools.sh integration")
    port = free_port()
    (fleet.folder / "nginx.conf").write_text(NGINX_CONFIG.format(port=port, key=KEY, url=server.url))
    command = [program, "-e", "stderr", "-p", str(fleet.folder), "-c", "nginx.conf"]
    with Process.start("nginx", command, log=fleet.folder / "nginx.log", ready=tcp_ready("127.0.0.1", port)):
        yield port


def run_serve(folder, server, *flags):
    (folder / "keys").write_text(f"team: {KEY}\n")
    with Serve(folder / "serve.log", server.url, f"--api-keys-file={folder}/keys", *flags) as gateway:
        eventually(lambda: Exchange(head(GET)).run(gateway.port) == SMALL)
        yield gateway.port


@pytest.fixture(scope="module")
def serve(fleet, server):
    yield from run_serve(fleet.folder, server, "--jobs", f"--state-dir={fleet.folder}/state")


@pytest.fixture(scope="module")
def envoy_balancer(tmp_path_factory, server):
    yield from run_serve(tmp_path_factory.mktemp("direct"), server, "--balancer=envoy")


@pytest.mark.parametrize("name", EXCHANGES)
@pytest.mark.parametrize("proxy", ["nginx", "serve", "envoy_balancer"])
def test_an_exchange_ends_as_listed(request, server, proxy, name):
    exchange, expected = EXCHANGES[name]
    if isinstance(expected, Difference):
        expected = expected.nginx if proxy == "nginx" else expected.serve
    server.client_has_status = threading.Event()
    assert exchange.run(request.getfixturevalue(proxy), server.client_has_status.set) == expected


@pytest.mark.parametrize("path", ["/speak", "/v1/files"])
def test_a_refused_upload_has_time_to_read_its_status_before_the_connection_closes(serve, path):
    started_at = time.monotonic()
    with connect(serve) as client, client.makefile("rb") as reader:
        client.sendall(head(f"POST {path}", LENGTH, key="wrong"))
        assert reader.read().startswith(b"HTTP/1.1 401")
    assert time.monotonic() - started_at > 0.4


def test_job_routes_ignore_an_offer_of_tls(serve):
    status, _ = Exchange(head("GET /v1/batches", *TLS_OFFER)).run(serve)
    assert status == 200
