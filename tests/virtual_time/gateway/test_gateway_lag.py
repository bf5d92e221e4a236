"""The picker's own lag counts against no server, and a backlog does not keep it from other connections."""

import asyncio
from itertools import count
from unittest.mock import Mock

import pytest
from support.gateway_pools import MODEL, Pools

from lab.clock import VirtualEventLoop
from trimtab_gateway.grpc.connection import TURN_SECONDS, GrpcServer
from trimtab_gateway.grpc.frames import PREFACE, FrameKind, frame
from trimtab_gateway.pool import client
from trimtab_gateway.pool.server import Tier
from trimtab_gateway.request.headers import Request
from trimtab_gateway.server import PickerServer


@pytest.fixture
def run(clock):
    with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(clock)) as runner:
        yield runner.run


def test_a_call_to_a_silent_server_times_out_on_time(run, clock):
    async def call():
        async with client._deadline(3.0):
            await asyncio.Event().wait()

    started_at = clock.monotonic()
    with pytest.raises(client.NoAnswer):
        run(call())
    assert clock.monotonic() - started_at == pytest.approx(3.0)


def test_a_call_does_not_time_out_because_each_pass_of_the_loop_is_slow(run, clock):
    async def call():
        async with client._deadline(3.0):
            for _ in range(6):
                clock.advance(5.0)
                await asyncio.sleep(0)

    run(call())


@pytest.mark.parametrize(("lag_seconds", "tier"), [(0.0, Tier.STALLED), (2.0, Tier.NORMAL)])
def test_an_overdue_first_token_is_a_stall_only_if_the_picker_keeps_up(clock, lag_seconds, tier):
    pools = Pools(clock)
    service = pools.add("llm", [1], llm=True)
    request = Request({":method": "POST", ":path": "/v1/completions"}, has_body=True, model=MODEL)
    request.is_streaming = request.awaits_first_token = True
    service.scheduler.assign(request, {})
    clock.advance(3.0)
    pools.shared.lag.record(lag_seconds, clock.monotonic())
    service.pool.upkeep.refresh(clock.monotonic())
    assert service.pool.engines[0].tier is tier


def test_a_backlog_is_processed_in_turns_and_in_full(run):
    async def count_replies():
        transport = Mock()
        connection = GrpcServer({}, count(step=TURN_SECONDS / 9.5).__next__).create_connection()
        connection.connection_made(transport)
        connection.data_received(PREFACE + frame(FrameKind.PING, 0, 0, b"backlog!") * 30)
        progress = []
        for _ in range(3):
            written = b"".join(call.args[0] for call in transport.write.call_args_list)
            progress.append((written.count(b"backlog!"), transport.resume_reading.called))
            await asyncio.sleep(0)
        return progress

    assert run(count_replies()) == [(10, False), (20, False), (30, True)]


def test_large_bodies_that_wait_for_their_turn_show_an_overload_although_headers_do_not_wait(run, clock):
    async def count_overloads():
        pools = Pools(clock)
        server = PickerServer(pools.shared)
        pools.directory = server.directory
        service = pools.add("llm", [1], llm=True)
        server.grpc.await_turn(Mock(), lambda: None)
        for _ in range(20):
            clock.advance(0.02)
            server.picker.bypass.record_wait(0.0)
        return service.overloads

    assert run(count_overloads()) == 1
