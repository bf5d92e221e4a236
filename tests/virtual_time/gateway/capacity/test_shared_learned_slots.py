"""Gateways that share a Redis count learned slots together."""

from dataclasses import replace
from math import inf
from random import Random
from statistics import fmean
from unittest.mock import patch

import pytest
from support.admission_desk import Desk

from lab.clock import loop
from lab.models.servers.calls import HOP_SECONDS, Call
from lab.models.servers.plain import ServerSpec, build_servers
from lab.simulations.gateway.clients import Clients
from lab.simulations.gateway.gateway import RandomGateway, serve
from lab.simulations.gateway.generator import draw_calls, draw_shared_scene
from lab.simulations.gateway.player import play_gateway
from lab.simulations.gateway.redis import run_redis
from lab.simulations.gateway.scenes import Scene
from lab.simulations.gateway.scripted import Fleet, play
from lab.simulations.slots import player as slot_player
from lab.simulations.slots.scenes import draw_scene
from trimtab_gateway.admission.exchange import PermitExchange
from trimtab_gateway.capacity.learner import RETEST_SECONDS, SAMPLES, Learner, Verdict
from trimtab_gateway.envoy.replies import FAILOVER


def play_two_gateways(spec, calls):
    async def main():
        servers = build_servers(spec, [1.0])
        with run_redis() as url:
            flags = [f"--redis-url={url}"]
            async with serve(servers, flags, 0) as first, serve(servers, flags, 1) as second:
                return await Clients(RandomGateway([first, second], Random(0))).play(calls)

    return loop.run(main())


def bursts(count):
    return [Call(2.0 * burst + 0.02 * number, 0.2) for burst in range(count) for number in range(6)]


def desk_with_one_learned_slot(servers=1, **ranking):
    desk = Desk(servers, llm=False, prefix_aware=False, admission=None, **ranking)
    for engine in 2 * desk.engines:
        learner = engine.state.capacity.learner
        learner.record_status(learner.record_sent(desk.now, elsewhere=1), 409)
    desk.clock.advance(1.0)
    desk.service.pool.upkeep.refresh(desk.now)
    return desk


def learner_after(*outcomes):
    """Return a learner that has seen these statuses, each beside a number of other gateways' requests."""
    learner = Learner()
    for now, (status, elsewhere) in enumerate(outcomes):
        sample = learner.record_sent(now, elsewhere=elsewhere)
        learner.record_status(sample, status)
        learner.record_end(sample, now + 0.5, succeeded=status == 200)
    return learner


TWO_SLOTS = 3 * [(200, 1)] + 2 * [(503, 2)]


@pytest.mark.parametrize(
    ("outcomes", "slots"),
    [
        pytest.param(TWO_SLOTS + 4 * [(200, 2), (503, 2)], 2, id="counts that are sometimes too high"),
        pytest.param(3 * [(200, 1)] + [(503, 2), (503, 1), (503, 2)], 2, id="an uncounted request while learning"),
        pytest.param([(503, 2), (503, 2), (503, 1)], 2, id="an uncounted request afterwards"),
        pytest.param(TWO_SLOTS + 6 * [(503, 1)], 1, id="one slot fewer"),
        pytest.param(TWO_SLOTS + 5 * [(200, 2)] + [(503, 3)], 3, id="one slot more"),
        pytest.param(TWO_SLOTS + (5 + SAMPLES) * [(200, 2)], inf, id="stray refusals"),
    ],
)
def test_learned_slots_follow_the_majority_of_outcomes(outcomes, slots):
    assert learner_after(*outcomes).slots == slots


@pytest.mark.parametrize(
    ("outcomes", "age_seconds", "responses"),
    [
        pytest.param([], 0, 16, id="inherited"),
        pytest.param(TWO_SLOTS, 3600, 16, id="an hour old"),
        pytest.param(TWO_SLOTS, 300, 256, id="five minutes old"),
    ],
)
def test_a_well_confirmed_limit_is_tested_soon_if_it_may_be_stale(outcomes, age_seconds, responses):
    learner = learner_after(*outcomes)
    learner.adopt(Verdict(revision=9, confirmations=9, limit=2), now=10.0)
    start = 10 + age_seconds
    for now in range(start, start + responses):
        assert learner.load_bound(is_backlog=False) == 2
        learner.record_end(learner.record_sent(now, elsewhere=1), now + 0.5, succeeded=True)
    assert learner.load_bound(is_backlog=False) == 3
    learner.record_status(learner.record_sent(start + responses, elsewhere=2), 409)
    assert learner.load_bound(is_backlog=False) == 2


def test_a_gateway_keeps_to_the_slots_that_another_has_learned():
    async def main():
        servers = build_servers(ServerSpec("refuse", 2), [1.0])
        with run_redis() as url:
            flags = [f"--redis-url={url}"]
            async with serve(servers, flags, 0) as first, serve(servers, flags, 1) as second:
                await Clients(first.envoy).play(bursts(3))
                # Its first refusal makes it use the ledger.
                await Clients(second.envoy).play([Call(status=409), Call(0.5, 0.5)])
                return await Clients(second.envoy).play(bursts(1))

    assert [record.reply.status for record in loop.run(main())] == 6 * [200]


@pytest.mark.slow
def test_two_gateways_with_jobs_and_a_delayed_redis_fail_few_requests():
    scenes = [draw_scene(seed) for seed in (0, 4, 6)]
    outcomes = [slot_player.play(scene) for scene in scenes]
    assert sum(each.failed for each in outcomes) <= 0.02 * sum(each.requests for each in outcomes)
    assert [set(each.learned_slots) for each in outcomes] == [{scene.base.slots} for scene in scenes]


def test_the_jobs_of_two_gateways_leave_slots_for_requests():
    outcome = play_gateway(draw_shared_scene(22113))
    assert (outcome.valid, outcome.violations) == (150, {})
    assert outcome.lost <= 30
    assert outcome.served - outcome.valid >= 60


@pytest.mark.slow(except_for=["3"])
@pytest.mark.parametrize("slots", [1, 3])
def test_two_gateways_exceed_learned_slots_only_to_test_them(slots):
    records = play_two_gateways(ServerSpec("refuse", slots), bursts(20))
    assert sum(record.reply.status != 200 for record in records[60:]) <= 2


@pytest.mark.slow(except_for=["0.3"])
@pytest.mark.parametrize("share", [0.05, 0.3])
def test_conflicting_input_does_not_throttle_two_gateways(share):
    scene = Scene(1, requests=300, servers=1, slots=500, load=0.01, work_seconds=0.5)
    random = Random(0)
    calls = [replace(call, status=409) if random.random() < share else call for call in draw_calls(scene)]
    records = play_two_gateways(scene.server_spec, calls)
    assert fmean(record.seconds for record in records if record.reply.status == 200) <= 0.525 + HOP_SECONDS


@pytest.mark.parametrize("kind", ["queue", "refuse"])
def test_only_servers_that_refuse_cost_calls_to_the_ledger(kind):
    with patch.object(PermitExchange, "_call", autospec=True, side_effect=PermitExchange._call) as call:
        play_two_gateways(ServerSpec(kind), bursts(3))
    assert call.called == (kind == "refuse")


def test_a_gateway_learns_and_keeps_to_the_slots_while_redis_is_down():
    with patch("asyncio.open_unix_connection", side_effect=ConnectionRefusedError):
        run = play(Fleet(ServerSpec("refuse"), [1.0]), bursts(20), ["--redis-url=unix:///absent"])
    assert run.service.exchange.error
    assert sum(record.reply.status != 200 for record in run.records[60:]) <= 1


def test_a_stray_refusal_leaves_failover_on_and_takes_slots_only_for_a_while(envoy):
    service = envoy.add("openai")
    ledger = service.hold_queue.ledger
    ledger.is_shared = True
    envoy.start("POST /v1/embeddings", {}).respond(status=409).end()
    for seconds, held in ((1.0, 1), (RETEST_SECONDS, 0)):
        envoy.clock.advance(seconds)
        service.pool.upkeep.refresh(envoy.clock.monotonic())
        exchange = envoy.start("POST /v1/embeddings", {})
        envoy.admit()
        assert ledger.held == held
        assert FAILOVER in exchange.respond().end().routing


def test_learned_slots_do_not_subject_requests_to_the_limit_of_queue_workers():
    desk = desk_with_one_learned_slot(2, limit=1)
    clients = [desk.send() for _ in range(3)]
    desk.run_round()
    assert desk.queue.terms.limit == 1
    assert [client.outcome for client in clients] == ["sent", "sent", "waits"]


def test_a_free_learned_slot_goes_to_the_tenant_with_the_least_work_in_flight():
    desk = desk_with_one_learned_slot(2)
    first, _, third = (desk.send(tenant="busy") for _ in range(3))
    desk.run_round()
    other = desk.send(tenant="other")
    first.end()
    desk.run_round(1.0)
    assert (third.outcome, other.outcome) == ("waits", "sent")
