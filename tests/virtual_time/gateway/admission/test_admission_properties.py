"""What admission control guarantees under seeded traffic, on simulated engines."""

from dataclasses import replace
from functools import cache
from statistics import mean

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.admission_fleet import PROFILE, SLO, Fleet
from support.gateway_pools import change_settings

RECOVERY_SECONDS = 120
ORDINARY_RPS = 3
OVERLOAD_RPS = 18
"""Twice what an engine can prefill."""
EACH_SIGNAL = pytest.mark.parametrize(
    ("has_metrics", "stream"), [(True, True), (True, False), (False, True)], ids=["streamed", "whole", "no metrics"]
)


def count_refusals(calls):
    return sum(call.refusal is not None for call in calls)


@pytest.mark.slow
@settings(max_examples=25)
@given(
    servers=st.integers(1, 3),
    has_metrics=st.booleans(),
    traffic=st.fixed_dictionaries(
        {
            "seed": st.integers(0, 1000),
            "input_tokens": st.sampled_from([100, 2000, 8000]),
            "output_tokens": st.sampled_from([2, 50, 400]),
            "stream": st.booleans(),
            "tenants": st.sampled_from(["a", "abc", "aaaaaaab"]),
        }
    ),
)
def test_nothing_is_refused_at_half_of_the_capacity(servers, has_metrics, traffic):
    prefill_seconds = traffic["input_tokens"] * PROFILE.prefill_token_seconds
    batch_size = min(PROFILE.slots, PROFILE.kv_cache_tokens // (traffic["input_tokens"] + traffic["output_tokens"]))
    step_seconds = PROFILE.step_seconds(batch_size, batch_size * traffic["input_tokens"], 0, 0)
    capacity_rps = 1 / (prefill_seconds + traffic["output_tokens"] * step_seconds / batch_size)
    fleet = Fleet(servers, has_metrics=has_metrics)
    assert count_refusals(fleet.play(30, servers * min(capacity_rps / 2, 8), **traffic)) == 0


@EACH_SIGNAL
def test_a_burst_that_drains_loses_no_request(has_metrics, stream):
    fleet = Fleet(has_metrics=has_metrics)
    calls = [fleet.send(stream=stream) for _ in range(35)]
    fleet.wait(15)
    assert not any(call.refusal or call.is_open for call in calls)


@pytest.mark.slow
@EACH_SIGNAL
def test_at_twice_the_capacity_a_third_of_the_requests_meet_the_slo(has_metrics, stream):
    fleet = Fleet(has_metrics=has_metrics, admission=replace(SLO, inter_token_seconds=None))
    fleet.play(20, OVERLOAD_RPS, stream=stream)
    calls = fleet.play(30, OVERLOAD_RPS, stream=stream)
    fleet.wait(3)
    assert mean(call.meets_slo for call in calls) > 1 / 3


@pytest.mark.slow(except_for=["streamed"])
@EACH_SIGNAL
def test_a_flood_does_not_get_a_light_tenant_refused(has_metrics, stream):
    calls = Fleet(has_metrics=has_metrics).play(40, OVERLOAD_RPS, tenants=["light", *["flood"] * 15], stream=stream)
    assert {call.waiter.tenant.name for call in calls if call.refusal} == {"flood"}


@pytest.mark.slow
def test_equal_tenants_get_equal_shares_of_an_overloaded_engine():
    calls = Fleet().play(60, OVERLOAD_RPS, tenants="ab")
    assert 0.4 < mean(call.waiter.tenant.name == "a" for call in calls if not call.refusal) < 0.6


@pytest.mark.slow(except_for=["no metrics"])
@pytest.mark.parametrize("has_metrics", [True, False], ids=["metrics", "no metrics"])
def test_without_an_slo_an_overload_refuses_nothing(has_metrics):
    fleet = Fleet(has_metrics=has_metrics)
    change_settings(fleet.service.pool, has_stated_slo=False)
    calls = fleet.play(20, OVERLOAD_RPS)
    fleet.wait(40)
    assert not any(call.refusal or call.is_open for call in calls)


# Recovery

INCIDENTS = {
    "slow engine": ({"speed": 0.05}, {"rps": 3}),
    "slow prefill": ({"prefill_token_seconds": 0.004}, {"rps": 3}),
    "slow decoding": ({"overhead_seconds": 1.0}, {"rps": 0.2, "output_tokens": 10}),
    "one slot": ({"slots": 1}, {"rps": 3}),
    "fast engine": ({"speed": 30.0}, {"rps": 6, "input_tokens": 30_000}),
    "long answers": ({}, {"rps": 1, "output_tokens": 2000}),
    "overload": ({}, {"rps": OVERLOAD_RPS}),
}
"""What differs in the engines, and in the traffic."""


def read_estimates(fleet):
    (engine,) = fleet.service.pool.engines
    state = engine.state
    return {
        "backlog rate": state.backlog.bytes_per_second,
        "decode speed": state.decoding.batch_size_for(1000.0),
        "best ITL": state.decoding.batch_size_for(1e-9) / state.decoding.batch_size_for(1000.0),
        "slots": min(state.batch_limit, PROFILE.slots),
        "service time": state.service_seconds,
        "prefill time": engine.prefill_seconds(8000, fleet.now),
    }


@cache
def ordinary_estimates(seed, stream):
    fleet = Fleet()
    fleet.play(RECOVERY_SECONDS, ORDINARY_RPS, seed, stream=stream)
    return read_estimates(fleet)


def recover(incident, seed, *, stream, has_metrics=True):
    """Return a fleet that began with an incident, and has had ordinary traffic since."""
    engines, traffic = INCIDENTS[incident]
    fleet = Fleet(has_metrics=has_metrics)
    fleet.change_engines(**engines)
    fleet.play(60, seed=seed, **traffic)
    fleet.hang_up()
    fleet.change_engines()
    fleet.play(RECOVERY_SECONDS, ORDINARY_RPS, seed, stream=stream)
    return fleet


@cache
def recovered_estimates(incident, seed, stream):
    return read_estimates(recover(incident, seed, stream=stream))


@pytest.mark.release
@pytest.mark.parametrize(("seed", "stream"), [(1, True), (2, False)], ids=["streamed", "whole"])
@pytest.mark.parametrize("name", ["backlog rate", "decode speed", "best ITL", "slots", "service time", "prefill time"])
def test_two_minutes_after_any_incident_an_estimate_is_within_a_factor_of_two(name, seed, stream):
    ordinary = [ordinary_estimates(seed, stream)[name]]
    if name == "prefill time" and not stream:
        ordinary.append(ordinary_estimates(1, True)[name])  # the measured value is as good as the default
    values = {incident: recovered_estimates(incident, seed, stream)[name] for incident in INCIDENTS}
    assert {key: value for key, value in values.items() if not min(ordinary) / 2 < value < max(ordinary) * 2} == {}


@pytest.mark.slow
@EACH_SIGNAL
@pytest.mark.parametrize("incident", ["slow prefill", "one slot", "overload"])
def test_two_minutes_after_an_overload_a_burst_loses_no_request(incident, has_metrics, stream):
    fleet = recover(incident, 3, stream=stream, has_metrics=has_metrics)
    assert count_refusals(fleet.calls) > 0
    calls = [fleet.send(stream=stream) for _ in range(30)]
    fleet.wait(15)
    assert not any(call.refusal or call.is_open for call in calls)


# Hang-ups


@pytest.mark.slow
@pytest.mark.parametrize("reaction", ["nothing", "it hangs up", "another arrives", "another hangs up"])
@settings(max_examples=15)
@given(random=st.randoms(use_true_random=True), has_slo=st.booleans())
def test_hang_ups_leak_no_slot_or_tenant_count_whatever_happens_during_an_admission(reaction, random, has_slo):
    fleet = Fleet(2, admission=replace(SLO, queue="jobs"), limit=3)
    change_settings(fleet.service.pool, has_stated_slo=has_slo)

    def send():
        priority = random.choice(["low", "", "high"])
        return fleet.send(4000, stream=random.random() < 0.5, tenant=random.choice("ab"), priority=priority)

    def close_any():
        random.choice(fleet.calls[-6:]).close()

    for _ in range(10):
        for call in [send() for _ in range(6)]:
            reactions = {"it hangs up": call.close, "another arrives": send, "another hangs up": close_any}
            call.after_admission = reactions.get(reaction, call.after_admission)
        close_any()
        fleet.wait(random.random())
        assert fleet.queue.ledger.held <= 3
    fleet.hang_up()
    assert (len(fleet.queue), fleet.queue.ledger.held, fleet.queue.tally.low_priority_requests) == (0, 0, (0, 0))
    assert {(call.waiter.tenant.open_requests, call.waiter.tenant.work_in_flight) for call in fleet.calls} == {(0, 0)}
