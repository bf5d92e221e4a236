"""Requests that are given up: their slots, the timeout, and servers that hang."""

import asyncio
from dataclasses import replace
from itertools import pairwise
from random import Random
from statistics import fmean

import pytest
from support.impatient_fleet import Gateway, Haproxy, play, run

from bench.plain_fleets.scenes import Scene, draw_hard_scene
from bench.plain_fleets.servers import build_servers
from trimtab.contract import Balancing
from trimtab_gateway.pool.breaker import LONGEST_PAUSE_SECONDS
from trimtab_gateway.pool.health import HealthState

INSTANT = 2**-6
PREDICT = "POST /v1/embeddings"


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
        gateway = Gateway(clock, [None], 1, profile)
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
        gateway = Gateway(clock, [None], 1)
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
        gateway = Gateway(clock, [None], 1, timeout_seconds=2.0)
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
        gateway = Gateway(clock, [None], 1, timeout_seconds=2.0)
        exchange = await hold(gateway, seconds, line)
        if has_begun:
            exchange.respond(chunks=[b"audio"])
        exchange.end()
        await asyncio.sleep(10)
        assert +gateway.app.scheduler.metrics.failures == failures

    run(scenario)


HANG = Scene(1, speeds=(1.0,) * 3, job_seconds=1.0, load=0.6, fault="hanging", fault_at_share=0.1, patience_seconds=4.0)


@pytest.mark.parametrize(
    ("scene", "states_slots"),
    [(HANG, True), (HANG, False), (replace(HANG, slots=4, max_burst_size=12, load=0.2), True)],
    ids=["one slot", "nothing stated", "bursts on four slots"],
)
def test_a_server_that_hangs_is_named_and_gets_single_trials(scene, states_slots):
    gateway, _ = play(scene, seconds=300.0, states_slots=states_slots)
    assert gateway.stalled == {0}
    assert "127.0.0.1:8000 is stalled" in gateway.app.pool.problems()[0]
    times = [at for at, server in gateway.sent if server == 0]
    earlier, later = (end - start for start, end in pairwise(times[-3:]))
    assert min(earlier, later) > LONGEST_PAUSE_SECONDS


def test_a_stalled_server_returns_after_a_successful_trial():
    async def scenario(clock):
        gateway = Gateway(clock, build_servers(HANG), 1)
        for seconds, state in ((20, HealthState.HEALTHY), (60, HealthState.STALLED), (90, HealthState.HEALTHY)):
            gateway.servers[0].stops_on_disconnect = True
            gateway.servers[0].is_hanging = state is HealthState.STALLED
            until = clock.elapsed + seconds
            while clock.elapsed < until:
                await asyncio.gather(
                    *(asyncio.wait_for(gateway.post(1.0), 4.0) for _ in range(3)), return_exceptions=True
                )
            assert gateway.app.pool.servers[0].health.state is state

    run(scenario)


def test_a_server_is_also_stalled_while_its_client_keeps_waiting():
    gateway, outcome = play(replace(HANG, patience_seconds=120.0))
    assert (gateway.stalled, outcome.lost) == ({0}, 1)


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 70))])
def test_impatient_clients_stall_no_healthy_server(seed):
    random = Random(seed)
    scene = replace(draw_hard_scene(seed), fault="none", load=random.uniform(0.3, 1.5))
    longest_seconds = random.choice([1, 2, 4]) * scene.job_seconds / min(scene.speeds)
    gateway, outcome = play(
        scene,
        seconds=200 / scene.rate_rps(),
        states_slots=seed % 2 == 0,
        draw_patience=lambda: random.uniform(0.0, longest_seconds),
    )
    assert outcome.lost
    assert not gateway.stalled


@pytest.mark.slow
def test_stated_slots_match_a_model_of_haproxy_on_hard_scenes():
    ratios = []
    extra_losses = []
    for scene in map(draw_hard_scene, range(100, 120)):
        ours, theirs = (play(scene, kind, seconds=300 / scene.rate_rps())[1] for kind in (Gateway, Haproxy))
        ratios.append(fmean(ours.latencies) / fmean(theirs.latencies))
        extra_losses.append((ours.lost - theirs.lost) / len(ours.latencies))
    assert fmean(ratios) <= 1.05
    assert fmean(extra_losses) <= 0.02


@pytest.mark.parametrize(("seconds", "is_bypassed"), [(None, True), (2.0, False)], ids=["no timeout", "timeout"])
def test_a_service_with_a_timeout_is_not_left_to_envoy(seconds, is_bypassed):
    async def scenario(clock):
        options = {"timeout_seconds": seconds, "balancer": Balancing.ENVOY, "publish_direct_routes": lambda _: None}
        gateway = Gateway(clock, [None], None, **options)
        gateway.directory._has_been_ready = True
        gateway.picker.poll()
        assert gateway.app.is_bypassed is is_bypassed

    run(scenario)
