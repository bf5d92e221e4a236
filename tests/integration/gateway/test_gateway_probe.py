"""The health probe on real sockets, and servers that fail behind a real Envoy."""

import asyncio

import pytest
from integration.gateway.model_fleet import Fleet, post
from support.eventually import eventually

from lab.ports import free_port
from trimtab_gateway.pool.health_check import PATH, ProbeResult, probe
from trimtab_gateway.pool.upstream import Upstream

pytestmark = pytest.mark.integration

GOAWAY = bytes.fromhex("000008070000000000" + "00" * 8)


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        pytest.param(b"HTTP/1.1 200 OK\r\n\r\n", "", id="healthy"),
        pytest.param(b"HTTP/1.1 404 Not Found\r\n\r\n", "", id="no health route"),
        pytest.param(b"HTTP/1.0 501 Unsupported method\r\n\r\n", "", id="no GET routes"),
        pytest.param(GOAWAY, "", id="gRPC"),
        pytest.param(b"HTTP/1.1 503 Service Unavailable\r\n\r\n", "GET /health answers 503", id="unhealthy"),
        pytest.param(b"", "connection closed without an answer", id="closes"),
    ],
)
def test_a_probe_passes_on_any_reply_but_a_server_error(reply, error):
    async def answer(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(reply)
        writer.close()

    async def main():
        async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
            return await probe(Upstream(f"127.0.0.1:{server.sockets[0].getsockname()[1]}"), PATH)

    assert asyncio.run(main()) == ProbeResult(error)


def test_a_probe_of_a_closed_port_fails():
    assert asyncio.run(probe(Upstream(f"127.0.0.1:{free_port()}"), None)) == ProbeResult(
        "Connection refused", is_connected=False
    )


def test_a_failing_canary_is_retried_in_the_other_service_and_stays_out_until_it_recovers(tmp_path):
    with Fleet(tmp_path) as fleet:
        canary = fleet.server("canary", ["m"])
        canary.status = canary.health_status = 503
        fleet.publish("stable", [fleet.server("stable", ["m"])])
        fleet.publish("canary", [canary])
        gateway = fleet.gateway()

        def server_of_a_request():
            return post(gateway, model="m").json()["server"]

        eventually(lambda: server_of_a_request() == "stable" and fleet.metric(gateway, "servers", 'health="down"'))
        fleet.arrivals.clear()
        assert {server_of_a_request() for _ in range(50)} == {name for name, _ in fleet.arrivals} == {"stable"}
        canary.status = canary.health_status = 200
        eventually(lambda: server_of_a_request() == "canary")
