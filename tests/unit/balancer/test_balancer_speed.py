"""How fast endpoints work, from all clients' answers."""

import random
from collections import Counter
from math import exp, inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trimtab.balancer.selector import Selector
from trimtab.balancer.service_time import (
    MAX_SLOWDOWN,
    MIN_FLEET_SAMPLES,
    TAU_SECONDS,
    ServiceTimeStats,
    fleet_service_time,
    slowness,
)

POSITIVE = st.floats(1e-6, 1e6)


class Clock:
    def __init__(self):
        self.now = 100.0

    def __call__(self):
        return self.now


def core(weights, seed=1):
    clock = Clock()
    made = Selector(clock=clock, random=random.Random(seed).random)
    made.install(weights.items())
    return made, clock


def share_of_a(made, requests):
    counts = Counter()
    for _ in range(requests):
        ticket = made.take()
        counts[ticket.endpoint] += 1
        ticket.release(seconds=0.1)
    return counts["a"] / requests


def test_service_time_samples_decay():
    speed = ServiceTimeStats()
    speed.observe(2.0, 10.0)
    assert speed.evidence(10.0) == (1.0, 2.0)
    assert speed.evidence(10.0 + TAU_SECONDS) == pytest.approx((exp(-1), 2 * exp(-1)))
    assert ServiceTimeStats().evidence(5.0) == (0.0, 0.0)


def test_fleet_service_time_is_unknown_with_too_few_samples():
    assert (
        fleet_service_time([(0.5, MIN_FLEET_SAMPLES / 2 - 0.1, 9.0), (0.5, MIN_FLEET_SAMPLES / 2 - 0.1, 9.0)]) is None
    )
    assert fleet_service_time([(0.5, MIN_FLEET_SAMPLES / 2, 2.0), (0.5, MIN_FLEET_SAMPLES / 2, 3.0)]) == pytest.approx(
        0.5
    )


@pytest.mark.parametrize(
    ("served", "times", "least", "most"),
    [
        pytest.param(100, 1.0, 1.0, 1.0, id="as its weight says"),
        pytest.param(10, 1.1, 1.0, 1.02, id="by chance"),
        pytest.param(30, 2.0, 1.6, 2.0, id="half as fast"),
        pytest.param(30, 0.5, 0.5, 0.63, id="twice as fast"),
        pytest.param(1e6, 1e6, MAX_SLOWDOWN, MAX_SLOWDOWN, id="bounded"),
        pytest.param(0, 3.0, 1.0, 1.0, id="no answer"),
        pytest.param(5e-324, 1.0, 1.0, 1.0, id="an answer of an hour ago"),
    ],
)
def test_slowness_compares_service_time_with_the_weight(served, times, least, most):
    assert least - 1e-9 <= slowness(0.1, served, served * times * 5.0, 0.5) <= most + 1e-9


@given(POSITIVE, st.floats(0, 1e4), st.floats(0, 1e9), POSITIVE)
def test_slowness_is_bounded_and_finite(weight, served, work, fleet):
    assert 1 / MAX_SLOWDOWN - 1e-9 <= slowness(weight, served, work, fleet) <= MAX_SLOWDOWN + 1e-9


@given(st.floats(1, 1e4), st.floats(0.01, 100), st.floats(1.01, 10))
def test_slower_answers_never_make_an_endpoint_look_faster(served, work, times):
    assert slowness(0.2, served, work * times, 0.5) >= slowness(0.2, served, work, 0.5) - 1e-12


def test_endpoint_at_half_speed_gets_about_half_its_share():
    made, _ = core(dict.fromkeys("abcd", 0.25))
    seen = {name: (30.0, 30.0 * (1.0 if name == "a" else 0.5)) for name in "abcd"}
    made.set_peer_load(dict.fromkeys("abcd", 8.0), seen, 0.05)
    held = [made.take() for _ in range(400)]
    counts = Counter(ticket.endpoint for ticket in held)
    assert 0.10 < counts["a"] / 400 < 0.19  # a share of 1/7 would be exact


@pytest.mark.parametrize(
    ("utilisation", "least", "most"),
    [
        pytest.param(None, 0.08, 0.12, id="not known"),
        pytest.param(0.7, 0.08, 0.12, id="with room"),
        pytest.param(1.0, 0.13, 0.17, id="full"),
        pytest.param(7.0, 0.13, 0.17, id="an exporter that says too much"),
    ],
)
def test_the_fuller_the_servers_the_more_goes_to_slow_ones(utilisation, least, most):
    made = Selector(clock=Clock(), random=random.Random(1).random)
    made.install([("a", 0.1), ("b", 0.9)], utilisation)
    made.set_peer_load({}, {}, 0.05)
    held = [made.take() for _ in range(1000)]
    counts = Counter(ticket.endpoint for ticket in held)
    assert least < counts["a"] / 1000 < most


def test_picks_follow_the_weights_after_peer_load_is_cleared():
    made, _ = core({"a": 0.5, "b": 0.5})
    made.set_peer_load({"a": 50.0}, {"a": (50.0, 500.0), "b": (50.0, 5.0)}, 0.05)
    made.clear_peer_load()
    assert share_of_a(made, 4000) == pytest.approx(0.5, abs=0.03)


def test_with_nothing_in_flight_shares_are_the_weights_whatever_the_speeds():
    made, _ = core({"a": 0.7, "b": 0.3})
    made.set_peer_load({}, {"a": (50.0, 100.0), "b": (50.0, 5.0)}, 0.05)
    assert share_of_a(made, 8000) == pytest.approx(0.7, abs=0.02)


@pytest.mark.parametrize(
    ("lasts", "age", "least", "most"),
    [
        pytest.param(0.005, 0.2, 0.45, 0.55, id="all it counted is gone"),
        pytest.param(0.5, 0.5, 0.45, 0.55, id="as old as a request"),
        pytest.param(0.5, 0.25, 0.25, 0.38, id="half as old"),
        pytest.param(0.5, 0.025, 0.0, 0.1, id="young"),
        pytest.param(300.0, 1.0, 0.0, 0.05, id="long requests"),
    ],
)
def test_shared_counts_are_trusted_while_younger_than_a_request(lasts, age, least, most):
    made, _ = core({"a": 0.5, "b": 0.5})
    answers = 100.0 / lasts * TAU_SECONDS / 2  # by Little's law, of 100 in flight
    made.set_peer_load({"a": 100.0}, dict.fromkeys("ab", (answers, answers)), age)
    assert least <= share_of_a(made, 4000) <= most


def test_confidence_in_shared_counts_decays_without_heartbeats():
    made, clock = core({"a": 0.5, "b": 0.5})
    made.set_peer_load({"a": 100.0}, dict.fromkeys("ab", (200.0, 200.0)), 0.05)
    assert share_of_a(made, 1000) < 0.1
    clock.now += 2.9
    assert share_of_a(made, 4000) > 0.3


def test_one_slow_response_is_capped_at_the_maximum_slowdown():
    made, _ = core({"a": 0.5, "b": 0.5})
    made.set_peer_load({}, {"a": (50.0, 50.0), "b": (50.0, 50.0)}, 0.05)
    ticket = made.take()
    ticket.release(seconds=1e9)
    assert made.evidence()[ticket.endpoint][1] <= MAX_SLOWDOWN + 1e-9


COUNTS = st.dictionaries(st.sampled_from("ab"), st.floats(0, 1e6))


@given(
    COUNTS,
    COUNTS,
    st.dictionaries(st.sampled_from("ab"), st.tuples(st.floats(0, 1e6), st.floats(0, 1e6))),
    st.floats(0, 10),
)
def test_confidence_is_a_probability_for_any_peer_data(counts, failed, served, age):
    made, _ = core({"a": 0.5, "b": 0.5})
    made.set_peer_load(counts, served, age, failed)
    assert 0.0 <= made._peer_load.confidence <= 1.0


def test_failures_that_others_saw_count_however_old_the_counts_are():
    made, _ = core(dict.fromkeys("abcd", 0.25))
    made.set_peer_load({"a": 40.0, "b": 1.0}, dict.fromkeys("abcd", (1e5, 100.0)), 1.0, {"a": 40.0})
    assert made._peer_load.confidence < 0.01
    assert share_of_a(made, 1000) < 0.01


@given(st.dictionaries(st.sampled_from("abcdef"), st.floats(0, 1), min_size=1), st.integers(0, 9))
def test_weight_zero_is_the_last_resort_with_shared_counts(weights, seed):
    made, _ = core(weights, seed)
    made.set_peer_load(dict.fromkeys(weights, 3.0), dict.fromkeys(weights, (9.0, 3.0)), 0.05)
    serving = {name for name, weight in weights.items() if weight > 0}
    for _ in range(5):
        assert made.take().endpoint in (serving or weights)
        assert all(0 <= e.shared < inf for e in made._known.values())
