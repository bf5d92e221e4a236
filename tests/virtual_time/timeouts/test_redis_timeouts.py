"""A command to a Redis that does not answer costs exactly one timeout, and is not retried."""

import socket
from contextlib import closing

import pytest

from trimtab_common.errors import TimedOut
from trimtab_common.redis_connection import asyncio_connector
from trimtab_common.settings import Settings
from trimtab_controller.clients.redis import connect, redis_errors

TIMEOUT_SECONDS = 7.0


@pytest.fixture
def port():
    """A port that accepts connections and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@pytest.fixture
def settings(port):
    return Settings(redis_url=f"redis://127.0.0.1:{port}/0", redis_timeout_seconds=TIMEOUT_SECONDS)


@pytest.mark.parametrize("fault", ["silent_ports", "unreachable_ports"])
@pytest.mark.parametrize(
    "call",
    [lambda client: client.get("key"), lambda client: client.pipeline(transaction=False).get("a").get("b").execute()],
    ids=["command", "pipeline"],
)
def test_each_call_to_a_hung_redis_costs_one_connection_and_one_timeout(settings, port, clock, sockets, *, fault, call):
    getattr(sockets, fault).add(port)
    with closing(connect(settings)) as client:
        for calls in (1, 2):
            with pytest.raises(TimedOut, match="no answer in time"), redis_errors():
                call(client)
            assert clock.elapsed == calls * TIMEOUT_SECONDS
            assert sockets.connects == [TIMEOUT_SECONDS] * calls


def test_waiting_for_a_free_connection_is_limited_to_the_configured_timeout(settings):
    with closing(connect(settings)) as client:
        assert client.connection_pool.timeout == TIMEOUT_SECONDS


def test_the_gateways_redis_client_has_the_configured_timeouts(settings):
    options = asyncio_connector(settings)("any key").connection_pool.connection_kwargs
    assert (options["socket_connect_timeout"], options["socket_timeout"]) == (TIMEOUT_SECONDS, TIMEOUT_SECONDS)
