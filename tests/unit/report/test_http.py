"""The controller's HTTP server: routes, and slow or malformed clients."""

import contextlib
import http.client
import resource
import socket
import threading

import pytest
from tornado.ioloop import IOLoop

from lab.clock import VirtualEventLoop
from trimtab_common.errors import TrimtabError
from trimtab_controller.report.health import Health
from trimtab_controller.report.http import HttpServer, _bind
from trimtab_controller.report.metrics import Metrics
from trimtab_controller.report.recent_ticks import RecentTicks

SLOW_HEADER = b"GET /healthz HTTP/1.0\r\nX-Slow: "
SLOW_BODY = b"GET /healthz HTTP/1.0\r\nContent-Length: 100\r\n\r\n"


@pytest.fixture
def server(clock, monkeypatch):
    """A server whose timeouts only expire when the test advances the clock."""
    monkeypatch.setattr("asyncio.new_event_loop", lambda: VirtualEventLoop(clock, auto_advance=False))
    server = HttpServer(("127.0.0.1", 0), Metrics(), Health(15.0, clock), RecentTicks())
    server.start()
    yield server
    server.stop()


@pytest.fixture
def many_files():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 8192), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def ask(server, path, method="GET"):
    connection = http.client.HTTPConnection("127.0.0.1", server.port)
    try:
        connection.request(method, path)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def test_http_routes_return_the_expected_responses(server):
    assert ask(server, "/healthz")[0] == 200
    assert ask(server, "/readyz") == (503, "the first tick has not ended\n")
    status, text = ask(server, "/metrics")
    assert status == 200
    assert 'trimtab_actions_total{actuator="hpa",result="done"} 0.0' in text
    assert ask(server, "/nothing")[0] == 404
    assert ask(server, "/healthz", "HEAD") == (200, "")


def test_port_in_use_is_a_one_line_error(server):
    with pytest.raises(TrimtabError, match=rf"cannot listen on 127.0.0.1:{server.port}: Address already in use"):
        HttpServer(("127.0.0.1", server.port), Metrics(), Health(15.0), RecentTicks())


@pytest.mark.parametrize("has_ipv6", sorted({False, socket.has_dualstack_ipv6()}))
def test_the_default_host_accepts_every_family_that_the_kernel_has(monkeypatch, has_ipv6):
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: has_ipv6)
    with _bind("0.0.0.0", 0) as listener:
        assert listener.family == (socket.AF_INET6 if has_ipv6 else socket.AF_INET)
        socket.create_connection(("127.0.0.1", listener.getsockname()[1])).close()


def slow(server, start=SLOW_HEADER):
    """A connection that has begun a request and does not end it."""
    connection = socket.create_connection(("127.0.0.1", server.port))
    connection.sendall(start)
    return connection


@pytest.mark.usefixtures("many_files")
def test_a_thousand_slow_connections_cost_no_thread_and_a_probe_is_answered(server):
    threads = threading.active_count()
    connections = []
    try:
        for _ in range(10):  # in batches that fit the listen backlog, beyond which the kernel retries after a second
            connections += [slow(server) for _ in range(100)]
            assert ask(server, "/healthz")[0] == 200
        assert threading.active_count() <= threads
        with contextlib.suppress(ConnectionResetError):
            assert connections[0].recv(1) == b"", "the oldest make room for the newest"
    finally:
        for connection in connections:
            connection.close()


@pytest.mark.parametrize("start", [SLOW_HEADER, SLOW_BODY], ids=["header", "body"])
def test_slow_request_is_closed_after_exactly_five_seconds(server, clock, monkeypatch, start):
    monkeypatch.setattr(IOLoop, "time", lambda _: clock.monotonic())  # Tornado computes deadlines from the wall clock
    instant = 2**-10
    with slow(server, start) as connection:
        ask(server, "/healthz")  # a complete request lets the server catch up with what came before it
        for seconds in (1, 1, 1, 1, 1 - instant):
            connection.sendall(b"x")
            clock.advance(seconds)
            ask(server, "/healthz")
        with pytest.raises(BlockingIOError):
            connection.recv(1, socket.MSG_DONTWAIT)
        clock.advance(instant)
        with contextlib.suppress(ConnectionResetError):
            assert connection.recv(1) == b""


@pytest.mark.parametrize(("pause_seconds", "is_complete"), [(59, True), (61, False)])
def test_a_client_has_a_minute_to_read_a_large_response(server, clock, monkeypatch, pause_seconds, is_complete, caplog):
    body = bytes(32 * 2**20)  # more than the kernel buffers
    monkeypatch.setattr(Metrics, "render", lambda _: body)
    with socket.create_connection(("127.0.0.1", server.port)) as connection, connection.makefile("rb") as response:
        connection.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
        response.readline()
        ask(server, "/healthz")
        clock.advance(pause_seconds)
        ask(server, "/healthz")
        assert response.read().endswith(body) == is_complete
    ask(server, "/healthz")
    assert caplog.messages == []


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"GET / HTTP/1.0\r\nX: " + b"x" * 100_000 + b"\r\n\r\n",
        b"GET /healthz HTTP/1.0\r\nContent-Length: 100000\r\n\r\n" + b"x" * 100_000,
        b"\x16\x03\x01 no HTTP at all\r\n\r\n",
    ],
    ids=["long header", "long body", "no HTTP"],
)
def test_malformed_request_closes_only_its_own_connection(server, request_bytes, caplog):
    caplog.set_level("INFO")
    address = ("127.0.0.1", server.port)
    with socket.create_connection(address) as connection, contextlib.suppress(ConnectionError):
        connection.sendall(request_bytes)
        assert b"200 OK" not in connection.recv(100)
    assert ask(server, "/healthz")[0] == 200
    assert caplog.messages == [], "such a request leaves no line in the log"
