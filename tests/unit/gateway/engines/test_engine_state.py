"""Where requests go, given what the servers report and what the gateway has sent since."""

from collections import Counter
from math import inf

import pytest
from support.gateway_pools import MODEL, Pools, answer, endpoint, number_of

from lab.clock import VirtualClock
from trimtab_gateway.engines.reading import EngineReading, Reading
from trimtab_gateway.follow_ups.holders import is_up

SYSTEM_PROMPT = "s" * 6000


class Fleet:
    def __init__(self, servers=3, **fields):
        self.clock = VirtualClock()
        self.pools = Pools(self.clock)
        self.pool = self.pools.add("llm", range(1, servers + 1), llm=True, prefix_aware=True, **fields).pool
        self._questions = 0
        for engine in self.pool.engines:
            engine.state.cache_tokens = 100_000

    def state(self, number):
        return self.pool.members.by_endpoint[endpoint(number)].engines[0].state

    def report(self, number, reading):
        self.pool.members.by_endpoint[endpoint(number)].record_reading(reading, self.clock.monotonic())

    def report_all(self, reading):
        for number in range(1, len(self.pool.servers) + 1):
            self.report(number, reading)

    def report_load(self, number, running, waiting, kv_usage=0.1):
        """Report the same load twice, from an engine that produces tokens."""
        for _ in range(2):
            self.clock.advance(0.5)
            self.report(number, Reading([EngineReading(running, waiting, kv_usage, itl_count=self.clock.monotonic())]))

    def send(self, prefix=""):
        self._questions += 1
        return self.pools.route(input=f"{prefix}question {self._questions}")

    def servers_of(self, count, prefix=""):
        """Send requests that stay in flight, and count them by server."""
        return Counter(number_of(self.send(prefix).address) for _ in range(count))


@pytest.mark.parametrize(
    ("reading", "servers"),
    [
        pytest.param(Reading(assumed_slots=1), 3, id="one slot by default"),
        pytest.param(Reading([EngineReading(slots=1)]), 3, id="one reported slot"),
        pytest.param(Reading([EngineReading(slots=2)]), 2, id="two reported slots"),
        pytest.param(Reading([EngineReading(0, 0)]), 1, id="a batching server"),
    ],
)
def test_a_system_prompt_spreads_only_to_find_a_free_slot(reading, servers):
    fleet = Fleet()
    fleet.report_all(reading)
    assert len(fleet.servers_of(3, SYSTEM_PROMPT)) == servers


def test_a_long_conversation_waits_briefly_for_its_server():
    fleet = Fleet()
    fleet.report_all(Reading(assumed_slots=1))
    history = "h" * 400_000
    first = fleet.send(history)
    fleet.clock.advance(0.1)
    answer(first)
    assert fleet.servers_of(2, history) == {number_of(first.address): 2}


@pytest.mark.parametrize(("overlaps", "slots"), [(True, 2), (False, 1)], ids=["at once", "one after the other"])
def test_assumed_slots_grow_with_overlapping_responses(overlaps, slots):
    fleet = Fleet(1)
    fleet.report_all(Reading(assumed_slots=1))
    first, second = fleet.send(), fleet.send()
    if overlaps:
        second.on_response(200, second.address, 1)
    fleet.clock.advance(1.0)
    answer(first)
    assert fleet.state(1).capacity.batch.count == slots


def test_slots_are_learned_from_a_queue_and_overruled_by_a_larger_batch_or_after_a_minute():
    fleet = Fleet(1)
    slots = fleet.state(1).capacity.batch
    fleet.report_load(1, 4, 3)
    fleet.report_load(1, 2, 0)
    assert slots.count == 4
    fleet.report_load(1, 5, 0)
    assert slots.count == inf
    fleet.report_load(1, 5, 1)
    fleet.clock.advance(60.0)
    fleet.report_load(1, 5, 0)
    assert slots.count == 6, "one request tests the limit"
    fleet.clock.advance(60.0)
    fleet.report_load(1, 2, 0)
    assert slots.count == inf


def test_own_requests_keep_the_state_current_between_readings():
    fleet = Fleet(1)
    fleet.report_load(1, 4, 3, 0.5)
    state = fleet.state(1)
    assignment = fleet.send("x" * 40_000)
    assert (state.running, state.waiting, state.kv_usage()) == (4, 4, pytest.approx(0.6, abs=0.01))
    answer(assignment)
    assert (state.running, state.waiting, state.kv_usage()) == (4, 3, 0.5)


@pytest.mark.parametrize("load", [(20, 10, 0.1), (20, 0, 0.95)], ids=["a queue", "a full cache"])
@pytest.mark.parametrize("fault", ["missing", "frozen", "reset"])
def test_a_server_that_is_full_of_direct_traffic_is_avoided_until_its_metrics_fail(load, fault):
    fleet = Fleet()
    fleet.report_all(Reading([EngineReading(0, 0, 0.0)]))
    fleet.report_load(1, *load)
    assert set(fleet.servers_of(6)) == {2, 3}
    readings = {"missing": [], "frozen": [fleet.state(1).reading], "reset": [EngineReading(0, 0, 0.0, itl_count=0)]}
    for _ in range(11):
        fleet.clock.advance(1.0)
        fleet.report(1, Reading(readings[fault]))
    assert fleet.state(1).is_frozen == (fault == "frozen")
    assert fleet.servers_of(2) == {1: 2}


def test_a_full_server_keeps_its_prefixes_while_the_others_are_nearly_full():
    fleet = Fleet()
    document = "d" * 24_000
    home = number_of(fleet.send(document).address)
    for number in (1, 2, 3):
        fleet.report_load(number, *((40, 20, 1.0) if number == home else (40, 0, 0.8)))
    assert fleet.servers_of(4, document) == {home: 4}


def test_a_failing_server_is_no_alternative_to_a_full_one():
    fleet = Fleet(2)
    for _ in range(5):
        fleet.pool.state.record(endpoint(2), 0.0, ok=False)
    fleet.report_load(2, 0, 0, 0.0)
    fleet.report_load(1, 20, 10, 0.95)
    assert fleet.servers_of(5) == {1: 5}


def test_each_rank_has_its_own_state():
    fleet = Fleet(1, data_parallel_size=2)
    fleet.report(1, Reading([EngineReading(9, 0, 0.9), EngineReading(1, 0, 0.1)]))
    assert {fleet.send().rank for _ in range(5)} == {1}


def test_a_rank_that_has_issued_an_id_is_up_for_its_follow_ups():
    fleet = Fleet(1, data_parallel_size=2)
    assert is_up(fleet.pool, fleet.send().engine.name)
    assert not is_up(fleet.pool, endpoint(2))


def test_a_model_stays_where_it_is_loaded_and_then_spreads_to_an_empty_server():
    fleet = Fleet()
    for number, models in enumerate([{"other"}, {MODEL}, ()], 1):
        fleet.report(number, Reading(loaded_models=frozenset(models), assumed_slots=1))
    assert [number_of(fleet.send().address) for _ in range(2)] == [2, 3]
    assert 1 in fleet.servers_of(10), "a long queue is worth a swap"


def test_a_burst_does_not_pile_up_on_the_server_that_has_not_reported_a_queue_yet():
    fleet = Fleet(2)
    fleet.report_load(1, 10, 2)
    fleet.report_load(2, 8, 0)
    assert max(fleet.servers_of(100).values()) < 65


def test_new_sessions_spread_evenly_over_the_caches_while_the_others_pause():
    fleet = Fleet(4, offloaded_cache_tokens=100_000)
    sessions = Counter()
    for letter in "abcdefghijkl":
        assignment = fleet.send(letter * 80_000)
        sessions[assignment.address] += 1
        fleet.clock.advance(1.0)
        answer(assignment)
    assert list(sessions.values()) == [3] * 4
