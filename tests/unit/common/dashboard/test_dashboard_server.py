"""Stopping the dashboards' server closes every socket, whatever a client does at that moment."""

import asyncio
import gc
import socket
import threading
import warnings
from functools import partial
from http import HTTPStatus

import pytest
from support.eventually import PATIENCE_SECONDS

from trimtab_common.dashboard.server import Limits, Response, Server

LIMITS = Limits(connections=8, request_bytes=1024, request_seconds=3600, response_seconds=3600)


async def answer(_request):
    return Response(HTTPStatus.OK, b"ok")


def stop_after(server, event, iterations, position):
    """Call `event` on the server's event loop, and stop the server first or last in a later iteration."""
    is_stopping = threading.Event()
    schedule = {"first": server._loop.call_soon, "last": partial(server._loop.call_later, 0)}[position]

    def count_down(remaining):
        if remaining == iterations:
            event()
        if remaining:
            schedule(count_down, remaining - 1)
        else:
            server._stopping.set()
            is_stopping.set()

    server._loop.call_soon_threadsafe(count_down, iterations)
    assert is_stopping.wait(PATIENCE_SECONDS)
    server.stop()


@pytest.mark.parametrize("position", ["first", "last"])
@pytest.mark.parametrize("iterations", range(7))
@pytest.mark.parametrize("event", ["a client hangs up", "a client connects"])
def test_no_socket_outlives_the_server(event, iterations, position):
    server = Server(socket.create_server(("127.0.0.1", 0)), answer, LIMITS)
    server.start()
    address = ("127.0.0.1", server.port)
    with (
        warnings.catch_warnings(record=True, action="always") as caught,
        socket.create_connection(address, PATIENCE_SECONDS) as first,
        socket.socket() as second,
    ):
        first.sendall(b"GET / HTTP/1.0\r\n\r\n")
        while first.recv(1024):
            pass
        events = {"a client hangs up": first.close, "a client connects": lambda: second.connect(address)}
        stop_after(server, events[event], iterations, position)
        del server
        gc.collect()
    assert [str(warning.message) for warning in caught] == []


def test_a_route_that_never_answers_neither_delays_the_stop_nor_logs_an_error(caplog):
    is_routed = threading.Event()

    async def hang(_request):
        is_routed.set()
        await asyncio.Event().wait()

    server = Server(socket.create_server(("127.0.0.1", 0)), hang, LIMITS)
    server.start()
    with socket.create_connection(("127.0.0.1", server.port), PATIENCE_SECONDS) as client:
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert is_routed.wait(PATIENCE_SECONDS)
        server.stop()
        assert client.recv(1) == b""
    gc.collect()
    assert caplog.messages == []
