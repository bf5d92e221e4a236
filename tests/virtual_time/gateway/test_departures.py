"""Servers that drain, vanish or stop behind a tunnel, and the simulator's ability to find the harm that they cause."""

import asyncio
from dataclasses import replace

import pytest

from lab.clock import loop
from lab.models.haproxy import Haproxy
from lab.models.servers.calls import Call
from lab.models.servers.plain import KEEPALIVE_INTERVAL_SECONDS, RESET, Server, ServerSpec, State
from lab.simulations.gateway.departures import draw_departure_scene
from lab.simulations.gateway.events import LONG_REQUEST_SECONDS
from lab.simulations.gateway.gateway import Gateway
from lab.simulations.gateway.generator import draw_scene, draw_shared_scene
from lab.simulations.gateway.player import play_gateway, play_haproxy
from lab.simulations.gateway.scenes import Scene
from lab.simulations.gateway.world import World

SLOTTED = Scene(requests=20, states_slots=True)
TUNNELLED = Scene(requests=90, work_seconds=2.67, kind="llm", slots=4, error_page_at=0.1, absence_seconds=25)


def test_only_scenes_of_their_own_have_departures():
    scenes = [draw_departure_scene(seed) for seed in range(10)]
    assert all(scene.has_departures and not scene.problem for scene in scenes)
    assert not any(draw(seed).has_departures for seed in range(10) for draw in (draw_scene, draw_shared_scene))


def test_a_draining_server_finishes_its_long_request_and_gets_no_other():
    async def play():
        world = World(replace(SLOTTED, drain_at=0.2))
        await world.play(Haproxy(world.servers, maxconn=1))
        return world.records[-1], world.servers[0]

    last, server = loop.run(play())
    assert (last.reply.status, last.call) == (200, server.starts[-1][1])
    assert last.seconds > LONG_REQUEST_SECONDS


@pytest.mark.parametrize(("absence_seconds", "expected_seconds"), [(100, 60), (20, 20 + KEEPALIVE_INTERVAL_SECONDS)])
def test_a_vanished_host_holds_a_request_until_tcp_gives_up_or_the_host_returns(absence_seconds, expected_seconds):
    async def play():
        running_loop = asyncio.get_running_loop()
        started_at = running_loop.time()
        server = Server("server", ServerSpec(dead_peer_seconds=60))
        work = server.submit(Call(seconds=1))
        server.set_state(State.VANISHED)
        running_loop.call_later(absence_seconds, server.set_state, State.HEALTHY)
        return await work.done, running_loop.time() - started_at

    assert loop.run(play()) == (RESET, pytest.approx(expected_seconds))


@pytest.mark.parametrize("status", [404, 502])
def test_a_tunnel_answers_in_place_of_a_server_that_has_been_stopped_since_the_start(status):
    scene = replace(SLOTTED, servers=1, error_page_at=0.5, error_page_status=status, starts_with_error_page=True)
    outcome = play_haproxy(scene)
    assert (outcome.errors, outcome.received) == ({str(status): scene.requests}, [0])


@pytest.mark.parametrize(("seconds", "harms"), [(59, set()), (61, {"idle", "excluded"})])
def test_a_server_that_has_returned_may_be_unused_for_a_minute_and_no_longer(seconds, harms):
    async def play():
        world = World(Scene(slots=4, error_page_at=0.1))
        returned, other = world.servers
        returned.set_state(State.ERROR_PAGE)
        await asyncio.sleep(1)
        returned.set_state(State.HEALTHY)
        world.invariants.count_held(1)
        for _ in range(seconds):
            await asyncio.sleep(1)
            other.submit(Call(seconds=1.5))
        world.invariants.count_held(-1)
        return set(world.invariants.violations())

    assert loop.run(play()) == harms


def test_a_backlog_that_stops_beside_an_idle_server_is_a_violation(monkeypatch):
    monkeypatch.setattr(Gateway, "count_job_slots", lambda _: 0)
    scene = replace(SLOTTED, requests=5, load=0.1, has_jobs=True, drain_at=0.9)
    assert set(play_gateway(scene).violations) == {"idle"}


@pytest.mark.slow(except_for=["drain_at-alone"])
@pytest.mark.parametrize("gateways", [1, 2], ids=["alone", "shared"])
@pytest.mark.parametrize("event", ["drain_at", "vanish_at"])
def test_a_request_on_a_server_that_has_left_takes_no_slot_of_another(event, gateways):
    scene = replace(SLOTTED, gateways=gateways, has_redis=gateways > 1, has_jobs=gateways > 1, **{event: 0.2})
    assert set(play_gateway(scene).violations) <= {"slots"}  # Envoy's retry does not wait for a slot


@pytest.mark.slow
@pytest.mark.parametrize("is_from_start", [False, True])
@pytest.mark.parametrize("status", [404, 502])
def test_an_llm_server_is_used_again_after_its_tunnel_has_answered_for_it(status, is_from_start):
    scene = replace(TUNNELLED, error_page_status=status, starts_with_error_page=is_from_start)
    assert play_gateway(scene).violations == {}
