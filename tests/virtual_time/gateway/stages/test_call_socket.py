"""What the picker sends to Envoy's private listener, and when it keeps a connection."""

import asyncio
from contextlib import closing

import pytest

from lab.clock import VirtualEventLoop
from trimtab_gateway.envoy import call_socket
from trimtab_gateway.envoy.call_socket import CAUSE_HEADER, CallSocket
from trimtab_gateway.envoy.replies import DESTINATION
from trimtab_gateway.pool.client import NoAnswer, Response


@pytest.fixture
def send(clock, monkeypatch, tmp_path):
    """Return a function that gets a response after a pause, and returns the connection and the headers of its call."""
    calls = []
    responses = []

    class Connection:
        def __init__(self, _upstream):
            self.is_closed = False

        async def open(self):
            pass

        async def request(self, _method, _target, _body, headers):
            calls.append((self, headers))
            return responses.pop()

        def close(self):
            self.is_closed = True

    monkeypatch.setattr(call_socket, "Connection", Connection)
    socket = CallSocket(tmp_path)

    async def send(address="10.0.0.1:80", status=200, cause="via_upstream", pause_seconds=0):
        await asyncio.sleep(pause_seconds)
        responses.append(Response(status, {CAUSE_HEADER: cause}, b""))
        await socket.send(address, "/", {":authority": "models.test"}, b"", 1)
        return calls[-1]

    with closing(VirtualEventLoop(clock)) as loop:
        yield lambda **options: loop.run_until_complete(send(**options))


def test_a_call_has_its_members_host_and_names_its_server(send):
    assert send()[1] == {"host": "models.test", DESTINATION: "10.0.0.1:80"}


@pytest.mark.parametrize(
    ("first", "second", "is_reused"),
    [
        pytest.param({}, {}, True, id="a success"),
        pytest.param({"status": 500}, {}, False, id="an error"),
        pytest.param({}, {"address": "10.0.0.2:80"}, False, id="another server"),
        pytest.param({}, {"pause_seconds": 2}, False, id="a pause"),
    ],
)
def test_a_connection_is_reused_only_for_the_same_server_soon_after_a_success(send, first, second, is_reused):
    assert (send(**first)[0] is send(**second)[0]) is is_reused


def test_envoys_own_response_is_no_answer_of_the_server(send):
    with pytest.raises(NoAnswer, match="no healthy upstream"):
        send(status=503, cause="no_healthy_upstream")
