"""Servers that are not LLMs: their slots, their speeds and their SLO, beside least-connections."""

from dataclasses import replace
from statistics import fmean, geometric_mean

import pytest
from support.admission_desk import Desk
from support.gateway_pools import Pools, change_settings
from support.plain_fleet import Gateway, LeastConnections

from bench.plain_fleets.scenes import Job, Scene, draw_scene
from lab.clock import VirtualClock
from trimtab.contract import Admission
from trimtab_common.policy.schema import Concurrency

ONE_SLOT = Scene(1, speeds=(1.0,) * 4, job_sigma=0.5, load=0.8)
UNEQUAL = Scene(1, speeds=(1.0, 1.0, 0.25, 0.25), load=0.6)


def play(proxy, scene, seconds=60.0, burst=0):
    return proxy.play(scene.draw_jobs(seconds) + [Job(seconds + 10.0, 1.0)] * burst, seconds)


def inferred_slots(gateway):
    return [engine.state.slot_usage.slots for engine in gateway.service.pool.engines]


@pytest.mark.parametrize(
    ("rules", "limit", "slots"),
    [
        pytest.param(Admission(slots=1), None, 1, id="--slots"),
        pytest.param(Admission(slots=3), None, 3, id="several slots"),
        pytest.param(Admission(queue="jobs"), 8, 2, id="its share of a limit"),
        pytest.param(Admission(queue="jobs"), 5, 2, id="a share that is rounded up"),
        pytest.param(Admission(queue="jobs", slots=1), 5, 1, id="a limit that still counts a server that has gone"),
    ],
)
def test_no_server_gets_more_than_its_stated_slots(rules, limit, slots):
    gateway = Gateway(ONE_SLOT, rules)
    change_settings(gateway.service.pool, concurrency=limit and Concurrency(min=limit, max=limit))
    play(gateway, ONE_SLOT, 20.0, burst=40)
    assert max(server.most_requests for server in gateway.servers) == slots
    assert gateway.count(200) == len(gateway.results)


def test_a_request_waits_for_a_busy_server_that_will_finish_it_before_a_free_one():
    gateway = play(Gateway(UNEQUAL, Admission(slots=1)), UNEQUAL, burst=4)
    assert [seconds for _, _, seconds in gateway.results[-4:]] == pytest.approx([1.0, 1.0, 2.0, 2.0])


def test_a_slow_server_takes_the_requests_that_would_wait_longer_for_a_fast_one():
    gateway = play(Gateway(UNEQUAL, Admission(slots=1)), UNEQUAL, burst=10)
    assert max(seconds for _, _, seconds in gateway.results[-10:]) == pytest.approx(4.0)


def test_a_request_stops_waiting_for_a_fast_server_that_hangs():
    scene = Scene(1, speeds=(1.0, 0.25), load=0.6)
    gateway = Gateway(scene, Admission(slots=1))
    gateway.play([*scene.draw_jobs(40.0), Job(50.0, 1000.0), Job(50.1, 1.0)], 40.0)
    assert gateway.results[-2][2] == pytest.approx(8.0, abs=0.1)


def test_a_slow_server_is_tried_again_and_used_once_it_has_recovered():
    scene = Scene(1, speeds=(1.0, 0.2), job_seconds=0.1, load=0.3)
    gateway = Gateway(scene)
    slowdowns = []
    slow = gateway.service.pool.engines[1].state.predictions
    gateway.timeline.call_later(10.0, lambda: slowdowns.append(slow.slowdown))
    gateway.timeline.call_later(10.0, lambda: setattr(gateway.servers[1], "speed", 1.0))
    play(gateway, scene)
    assert (*slowdowns, slow.slowdown) == pytest.approx((5.0, 1.0))


def test_a_server_that_has_been_silent_for_long_gets_no_more_requests_than_its_silence_warrants():
    scene = Scene(1, load=0.3)
    gateway = Gateway(scene)
    gateway.play([*scene.draw_jobs(10.0), Job(20.0, 1000.0), *[Job(40.0, 1.0)] * 8], 10.0)
    assert sum(seconds > 100.0 for seconds in gateway.latencies()) == 1


def test_under_load_the_requests_in_flight_follow_the_controllers_weights():
    pools = Pools(VirtualClock())
    pool = pools.add("images", {1: 0.8, 2: 0.2}).pool
    for _ in range(20):
        pools.route({":path": "/predict"})
    assert [engine.stats.in_flight for engine in pool.engines] == [16, 4]


def test_a_server_that_fails_quickly_does_not_drain_the_queue():
    scene = replace(ONE_SLOT, fault="failing", load=0.95)
    gateway = play(Gateway(scene, Admission(slots=1)), scene, burst=50)
    assert gateway.count(500) <= 0.05 * len(gateway.results)


@pytest.mark.parametrize(
    ("scene", "slots"),
    [
        pytest.param(Scene(1, load=0.95), [1, 1], id="one at a time"),
        pytest.param(Scene(1, slots=3, job_sigma=0.2, load=1.3), [3, 3], id="three"),
        pytest.param(Scene(1, slots=8, is_batching=True, load=1.5), [8, 8], id="a batch"),
        pytest.param(Scene(1, slots=500, load=0.01), [None, None], id="in parallel, with equal jobs"),
        pytest.param(Scene(1, slots=500, job_sigma=0.8, load=0.01), [None, None], id="in parallel, with varying jobs"),
    ],
)
def test_slots_are_inferred_only_where_more_requests_have_raised_the_latency_and_not_the_throughput(scene, slots):
    scene = replace(scene, max_burst_size=6)
    gateway = play(Gateway(scene), scene, 30.0 * scene.job_seconds)
    assert inferred_slots(gateway) == slots
    assert gateway.service.hold_queue.counters.wait_seconds.total == 0.0


def test_longer_requests_do_not_throttle_servers_that_never_queue():
    short = [Job(0.25 * number, 0.2) for number in range(16)]
    long = [Job(4.0 + 0.25 * number, 3.0) for number in range(60)]
    gateway = Gateway(Scene(1, slots=500)).play(short + long, 0.0)
    assert max(gateway.latencies()) == pytest.approx(3.0)


def test_without_admission_no_request_waits_for_a_server_that_refuses():
    scene = Scene(1, load=0.95, max_burst_size=6, is_refusing=True)
    gateway = Gateway(scene)
    change_settings(gateway.service.pool, may_infer_slots=False)
    assert max(play(gateway, scene, 30.0, burst=20).latencies()) == pytest.approx(1.0)


@pytest.mark.parametrize(
    "rules", [None, Admission(max_wait_seconds=1.0), Admission(response_seconds=200.0)], ids=["none", "maxWait", "SLO"]
)
def test_inferred_slots_refuse_nothing_however_long_or_full_the_queue(rules):
    scene = Scene(1, load=0.95, max_burst_size=6, is_refusing=True)
    gateway = Gateway(scene, rules)
    gateway.service.hold_queue._max_requests = 5
    play(gateway, scene, 30.0, burst=80)
    assert gateway.service.hold_queue.counters.wait_seconds.total > 0.0
    assert gateway.count(429) == 0


@pytest.mark.parametrize("slots", [None, 2], ids=["unknown slots", "--slots"])
@pytest.mark.parametrize("is_batching", [False, True], ids=["queueing", "batching"])
def test_an_slo_refuses_nothing_at_half_of_the_capacity_and_keeps_most_of_it_useful_at_twice(is_batching, slots):
    scene = Scene(1, slots=2, is_batching=is_batching, job_seconds=0.5, job_sigma=0.3)
    rules = Admission(response_seconds=4.0, slots=slots)
    assert play(Gateway(scene, rules), scene).count(429) == 0
    scene = replace(scene, load=2.0)
    ours, peer = play(Gateway(scene, rules), scene), play(LeastConnections(scene), scene)
    assert sum(seconds <= 4.0 for seconds in ours.latencies()) >= 0.38 * len(ours.results)
    assert sum(seconds <= 4.0 for seconds in peer.latencies()) <= 0.1 * len(peer.results)


def test_an_slo_does_not_hold_back_a_burst_on_servers_that_run_requests_in_parallel():
    scene = Scene(1, slots=500, load=0.001)
    gateway = play(Gateway(scene, Admission(response_seconds=3.0)), scene, burst=200)
    assert max(gateway.latencies()) == pytest.approx(1.0)


def test_the_limit_of_an_slo_is_lifted_after_the_overload():
    scene = Scene(1, job_seconds=0.2, load=2.0)
    gateway = Gateway(scene, Admission(response_seconds=2.0))
    limits = []
    predictions = gateway.service.pool.engines[0].state.predictions
    gateway.timeline.call_later(15.0, lambda: limits.append(predictions.limit))
    gateway.play([*scene.draw_jobs(15.0), *(Job(20.0 + number, 0.2) for number in range(30))], 15.0)
    assert (*limits, predictions.limit) == pytest.approx((5.0, float("inf")))


@pytest.mark.parametrize(("has_stated_slo", "outcome"), [(True, "waits"), (False, "sent")], ids=["an SLO", "none"])
def test_the_slo_applies_to_embeddings_on_an_llm_server(has_stated_slo, outcome):
    desk = Desk(admission=Admission(response_seconds=3.0))
    change_settings(desk.service.pool, has_stated_slo=has_stated_slo)
    clients = [desk.send(path="/v1/embeddings") for _ in range(12)]
    for client in clients[:8]:
        desk.clock.advance(1.0)
        client.end()
    assert desk.send(path="/v1/embeddings").outcome == outcome


@pytest.mark.slow
@pytest.mark.parametrize("is_told", [True, False], ids=["told the slots", "untold"])
def test_on_random_fleets_the_latency_is_no_higher_than_with_least_connections(is_told):
    ratios = []
    for scene in map(draw_scene, range(500, 530)):
        seconds = min(40.0, 400 / scene.rate_rps())
        ours = play(Gateway(scene, Admission(slots=scene.slots) if is_told else None), scene, seconds)
        peer = play(LeastConnections(scene, scene.slots if is_told else None), scene, seconds)
        ratios.append(fmean(ours.latencies()) / fmean(peer.latencies()))
    assert geometric_mean(ratios) <= 1.0
    assert sum(ratio > 1.1 for ratio in ratios) <= 3
