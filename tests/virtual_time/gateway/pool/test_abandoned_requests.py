"""Requests that are given up: their slots, the timeout, and servers that hang."""

import asyncio
from dataclasses import replace
from itertools import pairwise

import pytest
from support.played_envoy import PlayedEnvoy

from lab.clock import VirtualClock, VirtualEventLoop
from lab.models.servers.plain import State
from lab.simulations.gateway.clients import GAVE_UP, ClientSpec
from lab.simulations.gateway.scenes import Scene
from lab.simulations.gateway.stalls import draw_impatient_scene, play_and_find_stalls
from trimtab.contract import Admission, Balancing
from trimtab_gateway.pool.breaker import LONGEST_PAUSE_SECONDS
from trimtab_gateway.pool.health import HealthState

INSTANT = 2**-6
PREDICT = "POST /v1/embeddings"


class Gateway(PlayedEnvoy):
    """The handler in front of one server, which the test plays."""

    def __init__(self, clock, slots, profile="http", **options):
        super().__init__(clock, routes_by_model=True, **options)
        rules = Admission(slots=slots, max_wait_seconds=600.0) if slots else None
        self.app = self.add(profile, [1], admission=rules)
        self._rounds = asyncio.create_task(self.app.exchange.run())

    def open(self, line):
        return self.start(line, {} if line.startswith("POST") else None, x_trimtab_service="app")


def run(scenario):
    clock = VirtualClock()
    with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(clock)) as runner:
        runner.run(scenario(clock))


async def hold(gateway, seconds, line=PREDICT):
    exchange = gateway.open(line)
    await asyncio.sleep(seconds)
    return exchange


@pytest.mark.parametrize(
    ("profile", "history", "line", "leaves_after", "has_begun", "busy_seconds"),
    [
        pytest.param("http", [4], PREDICT, 1, False, 3, id="the rest of the usual time"),
        pytest.param("http", [9, 3, 5, 7], PREDICT, 2, False, 1, id="only the shortest response counts"),
        pytest.param("http", [], PREDICT, 2, False, 2, id="no response yet"),
        pytest.param("http", [], PREDICT, 500, False, 60, id="a guess is limited"),
        pytest.param("http", [9], "POST /other", 1, False, 1, id="another route"),
        pytest.param("http", [4], PREDICT, 1, True, 0, id="a stream that has begun"),
        pytest.param("vllm", [4], PREDICT, 1, False, 0, id="a server that stops"),
    ],
)
def test_a_slot_and_its_load_last_until_the_server_is_done(
    *, profile, history, line, leaves_after, has_begun, busy_seconds
):
    async def scenario(clock):
        gateway = Gateway(clock, 1, profile)
        for seconds in history:
            (await hold(gateway, seconds)).respond({}).end()
        first = await hold(gateway, leaves_after, line)
        if has_begun:
            first.respond(chunks=[b"audio"])
        first.end()
        second = gateway.open(PREDICT)
        if busy_seconds:
            await asyncio.sleep(busy_seconds - INSTANT)
            assert (second.server, gateway.app.pool.servers[0].stats.in_flight) == (None, 1)
        await asyncio.sleep(2 * INSTANT)
        assert second.server == 1
        second.respond({}).end()
        assert set(gateway.leaked_resources()) == {"connections"}

    run(scenario)


def test_shutdown_does_not_wait_for_a_request_that_was_given_up():
    async def scenario(clock):
        gateway = Gateway(clock, 1)
        (await hold(gateway, 5)).end()
        assert [connection.needs_draining() for connection in gateway.peers.connections] == [False]

    run(scenario)


@pytest.mark.parametrize(
    ("line", "policy_seconds", "status", "error"),
    [
        pytest.param(PREDICT, None, None, "response_timeout", id="no response"),
        pytest.param(PREDICT, 4.0, None, None, id="the policy allows more"),
        pytest.param(PREDICT, None, 200, None, id="a stream that has begun"),
        pytest.param("GET /ws", None, 101, None, id="an open socket"),
        pytest.param("GET /metrics", None, None, None, id="no inference"),
    ],
)
def test_the_timeout_ends_inference_whose_response_has_not_begun(line, policy_seconds, status, error):
    async def scenario(clock):
        gateway = Gateway(clock, 1, timeout_seconds=2.0)
        pool = gateway.app.pool
        pool.settings = replace(pool.settings, timeout_seconds=policy_seconds)
        exchange = await hold(gateway, 2 - INSTANT, line)
        assert exchange.error is None
        if status:
            exchange.respond(status=status, chunks=[b"audio"])
        await asyncio.sleep(1)
        assert (exchange.error, pool.servers[0].stats.in_flight) == (error, 1)
        exchange.end()

    run(scenario)


@pytest.mark.parametrize(
    ("timeout_seconds", "response", "is_cut"),
    [
        pytest.param(20.0, {}, True, id="a stream"),
        pytest.param(20.0, {"headers": {"content-length": "1000"}}, True, id="a small body"),
        pytest.param(None, {}, False, id="no timeout"),
        pytest.param(20.0, {"reports_activity": False}, False, id="a proxy that does not report"),
        pytest.param(20.0, {"headers": {"content-length": "9000000"}}, False, id="a download"),
        pytest.param(20.0, {"status": 101}, False, id="a socket"),
    ],
)
def test_the_timeout_limits_each_silence_of_a_body(timeout_seconds, response, is_cut):
    async def scenario(clock):
        gateway = Gateway(clock, 1, timeout_seconds=timeout_seconds)
        exchange = await hold(gateway, 1, PREDICT)
        exchange.respond(**{"chunks": [b"audio"], "reports_activity": True, **response})
        for _ in range(3):
            await asyncio.sleep(21)  # a chunk at 1 s is not reported
            for report_activity in gateway.picker.awaiting_activity.values():
                report_activity()
        assert exchange.error is None
        await asyncio.sleep(23)
        assert exchange.error == ("response_timeout" if is_cut else None)
        exchange.end()
        await asyncio.sleep(1)
        assert +gateway.app.scheduler.metrics.failures == ({"timeout": 1} if is_cut else {})
        assert not gateway.picker.awaiting_activity

    run(scenario)


@pytest.mark.parametrize(
    ("line", "seconds", "has_begun", "failures"),
    [
        pytest.param(PREDICT, 1, False, {"unanswered": 1}, id="the client gives up"),
        pytest.param(PREDICT, 3, False, {"timeout": 1}, id="the gateway gives up"),
        pytest.param(PREDICT, 1, True, {}, id="a response that has begun"),
        pytest.param("GET /metrics", 1, False, {}, id="no inference"),
    ],
)
def test_a_request_that_was_given_up_counts_as_one_failure(line, seconds, has_begun, failures):
    async def scenario(clock):
        gateway = Gateway(clock, 1, timeout_seconds=2.0)
        exchange = await hold(gateway, seconds, line)
        if has_begun:
            exchange.respond(chunks=[b"audio"])
        exchange.end()
        await asyncio.sleep(10)
        assert +gateway.app.scheduler.metrics.failures == failures

    run(scenario)


THREE_SERVERS = Scene(1, requests=360, servers=3, load=0.4, states_slots=True)
IMPATIENT = ClientSpec(patience_seconds=4.0)
HANG = (30.0, lambda played: played.servers[0].set_state(State.HANGING))


@pytest.mark.slow(except_for=["nothing stated"])
@pytest.mark.parametrize(
    "changes",
    [{}, {"states_slots": False}, {"slots": 4, "burst_size": 6, "load": 0.13}],
    ids=["one slot", "nothing stated", "bursts on four slots"],
)
def test_a_server_that_hangs_is_named_and_gets_single_trials(changes):
    times = []

    def record_arrivals(played):
        played.servers[0].on_request = lambda server: times.append(server.used_at)

    played, stalled = play_and_find_stalls(replace(THREE_SERVERS, **changes), IMPATIENT, HANG, (0.0, record_arrivals))
    assert stalled == {0}
    assert f"{played.servers[0].address} is stalled" in played.service.pool.health.problems()[0]
    assert min(end - start for start, end in pairwise(times[-3:])) > LONGEST_PAUSE_SECONDS


@pytest.mark.slow
def test_a_stalled_server_returns_after_a_successful_trial():
    recover = (90.0, lambda played: played.servers[0].set_state(State.HEALTHY))
    played, stalled = play_and_find_stalls(replace(THREE_SERVERS, requests=200), IMPATIENT, HANG, recover)
    assert (stalled, played.service.pool.servers[0].health.state) == ({0}, HealthState.HEALTHY)


def test_a_server_is_also_stalled_while_its_client_keeps_waiting():
    played, stalled = play_and_find_stalls(
        replace(THREE_SERVERS, requests=100), ClientSpec(patience_seconds=120.0), HANG
    )
    assert (stalled, played.count(200)) == ({0}, 99)


@pytest.mark.slow(except_for=["1"])
@pytest.mark.parametrize("seed", range(10))  # `make simulate ARGS="stalls 0 70"` has more
def test_impatient_clients_stall_no_healthy_server(seed):
    played, stalled = play_and_find_stalls(*draw_impatient_scene(seed))
    assert played.count(GAVE_UP.status)
    assert not stalled


@pytest.mark.parametrize(("seconds", "is_bypassed"), [(None, True), (2.0, False)], ids=["no timeout", "timeout"])
def test_a_service_with_a_timeout_is_not_left_to_envoy(seconds, is_bypassed):
    async def scenario(clock):
        options = {"timeout_seconds": seconds, "balancer": Balancing.ENVOY, "publish_direct_routes": lambda _: None}
        gateway = Gateway(clock, None, **options)
        gateway.directory._has_been_ready = True
        gateway.picker.poll()
        assert gateway.app.is_bypassed is is_bypassed

    run(scenario)
