"""Requests go where their model is loaded, and wait in the gateway to save a load."""

import json
from dataclasses import replace
from random import Random

import pytest

from bench.model_swaps.balancers import Fifo, Gateway
from bench.model_swaps.comparison import measure
from bench.model_swaps.scenes import Call, Scene, draw_scene
from trimtab.contract import Admission
from trimtab_gateway.admission.model_order import PATIENCE_LOADS
from trimtab_gateway.admission.shared_models import list_uses, record_uses
from trimtab_gateway.engines.load_time import LoadTime
from trimtab_gateway.engines.model_cache import ModelCache
from trimtab_gateway.engines.readers import llamacpp
from trimtab_gateway.engines.reading import Reading

LOAD = 3.0
ONE_SLOT = Admission(slots=1)
START = 1000
with_and_without_slots = pytest.mark.parametrize("rules", [ONE_SLOT, None], ids=["slots stated", "no slots"])


def play(calls, rules=ONE_SLOT, *, servers=1, held=1, slots=1):
    """Play calls after single ones from which the gateway learns, and of which the last is for model a."""
    lessons = [Call(10.0 * number, model, 1.0) for number, model in enumerate("ddccbbaa" * 4)]
    calls = [call._replace(at_seconds=START + call.at_seconds) for call in calls]
    gateway = Gateway(Scene(servers, held, LOAD, (*lessons, *calls), slots), rules).play()
    gateway.order = "".join(call.model for call in gateway.latencies if call.at_seconds >= START)
    gateway.seconds = [gateway.latencies.get(call) for call in calls]
    return gateway


def burst(models, gap=0.01):
    return [Call(gap * number, model, 1.0) for number, model in enumerate(models)]


@with_and_without_slots
@pytest.mark.parametrize(("holds", "seed"), [("one", 3), ("two", 1)])
def test_a_random_fleet_is_learned_and_is_faster_than_fifo(rules, holds, seed):
    scene = draw_scene(seed, holds, requests=300)
    gateway = Gateway(scene, rules)
    assert measure(gateway).mean < 0.75 * measure(Fifo(scene)).mean
    learned = gateway.service.pool.load_time
    assert learned.seconds == pytest.approx(scene.load_seconds, rel=0.15)
    assert learned.models_per_server == scene.held_models


@pytest.mark.parametrize("seed", range(3))
def test_parallel_servers_that_hold_all_models_are_not_throttled(seed):
    scene = draw_scene(seed, "all", requests=300)
    scene = replace(scene, slots=64, calls=[call._replace(at_seconds=call.at_seconds / 8) for call in scene.calls])
    assert measure(Gateway(scene)).mean < 1.03


def test_bursts_for_one_model_after_another_do_not_look_like_loads():
    calls = [Call(2.0 * turn + 0.05 * number, "abc"[turn % 3], 1.0) for turn in range(30) for number in range(5)]
    assert not Gateway(Scene(1, 0, 0.0, calls, slots=64)).play().service.pool.swaps_models


@with_and_without_slots
def test_a_free_server_prefers_the_requests_for_its_model(rules):
    assert play(burst("abc" * 3), rules).order == "aaabbbccc"


def test_a_server_with_several_slots_gets_one_model_at_a_time():
    assert play(burst("abc" * 3), Admission(slots=4), slots=4).order == "aaabbbccc"


def test_a_saturated_server_with_several_slots_is_learned():
    scene = Scene(1, 1, 0.6, [call._replace(seconds=0.2) for call in burst("abcde" * 40)], slots=4)
    assert measure(Gateway(scene, Admission(slots=4))).longest < 0.5 * measure(Fifo(scene)).longest


def test_the_order_is_kept_if_a_change_costs_nothing():
    assert play(burst("abc" * 3), held=0).order == "abc" * 3


@with_and_without_slots
def test_a_request_waits_for_its_model_until_a_load_is_sooner(rules):
    assert max(play(burst("aaa"), rules, servers=2).seconds) < 3.1
    assert max(play(burst("a" * 21), rules, servers=2).seconds) < 14


def test_a_request_does_not_keep_waiting_for_a_server_that_hangs():
    assert play([Call(0, "a", 100.0), Call(0.1, "a", 1.0)], servers=2).seconds[1] < 3 * LOAD


def test_a_load_evicts_the_less_popular_model():
    calls = burst("b" + "a" * 40 + "bca", gap=10)
    assert play(calls, servers=2).seconds[-1] == 1


@pytest.mark.parametrize(
    ("rules", "slots"), [(ONE_SLOT, 1), (None, 1), (Admission(slots=4), 4), (None, 4)], ids=["1", "1?", "4", "4?"]
)
def test_a_request_is_served_beside_an_endless_stream_for_another_model(rules, slots):
    stream = burst("a" * 80 * slots, gap=0.97 if slots == 1 else 0.26)  # the server never idles
    seconds = play([Call(0.5, "b", 1.0), *stream], rules, slots=slots).seconds[0]
    assert PATIENCE_LOADS * LOAD < seconds < (PATIENCE_LOADS + 1) * LOAD + 4


@pytest.mark.parametrize("header", [("x-trimtab-priority", "high"), ("x-trimtab-tenant", "small")], ids=lambda h: h[1])
def test_no_request_overtakes_a_higher_priority_or_a_smaller_tenant(header):
    assert play([*burst("a" * 9), Call(0.005, "b", 1.0, (header,))]).order.index("b") == 1


def test_a_request_is_not_overtaken_past_its_slo():
    rules = Admission(slots=1, response_seconds=15)
    assert play([Call(0.5, "b", 1.0), *burst("a" * 40, gap=0.97)], rules).seconds[0] < 15


def test_a_gateway_learns_what_another_has_sent():
    first, second = play(burst("b")), play([])
    record_uses(second.service.pool, list_uses(first.service.pool, START + 5), START + 5)
    assert second.service.pool.servers[0].model_cache.held == ["b"]


def test_models_of_different_speeds_are_not_taken_for_loads():
    random = Random(0)
    learned = LoadTime()
    for _ in range(500):  # the rare model is slow, and nearly always a change
        learned.record("small", int(random.random() < 0.1), random.uniform(0.5, 1.5))
        learned.record("large", int(random.random() < 0.9), random.uniform(5, 15))
    assert (learned.seconds, learned.is_undecided) == (None, False)


def run(cache, model, at, *, succeeded=True):
    cache.record_end(cache.record_sent(model, at, has_free_slot=True), at + 1, succeeded=succeeded, is_serial=True)


@pytest.mark.parametrize(
    ("at", "left", "is_held"),
    [(2, "b", True), (2, "ab", False), (400, "b", False)],
    ids=["evicted", "room for both", "unloaded when idle"],
)
def test_a_server_that_reports_its_models_holds_requests_back_only_after_an_eviction(at, left, is_held):
    cache = ModelCache(LoadTime())
    cache.record_report(Reading(loaded_models=frozenset()), 0)
    run(cache, "a", 0)
    run(cache, "b", at)
    cache.record_report(Reading(loaded_models=frozenset(left)), at + 1)
    cache.record_sent("b", at + 1, has_free_slot=True)
    assert cache.would_evict_in_use("c") is is_held
    cache.record_sent("c", at + 1, has_free_slot=False)
    assert cache.would_evict_in_use("c") is not is_held, "only one request finds out whether a model fits"


@pytest.mark.parametrize("loaded", ["", "ab"])
def test_llama_cpps_router_loads_no_model_beside_a_request_that_it_might_end(loaded):
    cards = [{"id": name, "status": {"value": "loaded" if name in loaded else "unloaded"}} for name in "abc"]
    cache = ModelCache(LoadTime())
    cache.record_report(llamacpp.parse_models(json.dumps({"data": cards}).encode()), 0)
    cache.record_sent("a", 0, has_free_slot=True)
    assert [cache.would_evict_in_use(name) for name in "abc"] == [not loaded, not loaded, True]


def test_a_refused_name_does_not_replace_the_model():
    cache = ModelCache(LoadTime())
    run(cache, "a", 0)
    run(cache, "typo", 1, succeeded=False)
    assert cache.held == ["a"]


def test_a_server_that_has_run_two_models_at_once_holds_no_request_back():
    cache = ModelCache(LoadTime())
    run(cache, "a", 0)
    slow = cache.record_sent("a", 1, has_free_slot=True)
    assert cache.would_evict_in_use("b")
    run(cache, "b", 2)
    cache.record_end(slow, 9, succeeded=True, is_serial=False)
    cache.record_sent("a", 10, has_free_slot=True)
    assert not cache.would_evict_in_use("b")
