"""A server is judged by its excess of 4xx responses over its peers."""

from dataclasses import replace

import pytest
from support.decide.decide_world import NOTHING, instance, policy, row, snapshot, view, weights

from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.unused_fields import unused_field_warnings
from trimtab_common.signals import REJECTION_SIGNALS, SCRAPE_SIGNALS, Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.observe.prometheus.promql import optional_queries_for

ROUTED = policy(routing={})
QUERY = {"query": "sum by ($by) (rate(own_total{$selector}[$window]))"}


def server(name, share=0.0, *, rate=10.0, seconds=0.02, **fields):
    """A server that rejects a share of its requests in no time."""
    latency = (1.0 - share) * seconds + share * 1e-4
    optional = {Signal.REJECTIONS: share * rate}
    return instance(name, rate=rate, latency=latency, cpu=None, optional_signals=optional, **fields)


def fleet(*shares, **fields):
    return [server(name, share, **fields) for name, share in zip("abcde", shares, strict=False)]


def last_plan(fleets, rules=ROUTED, **fields):
    state = NOTHING
    for tick, servers in enumerate(fleets):
        plan, state = decide(rules, snapshot(servers, at=1000.0 + 15 * tick, **fields), state)
    return plan


@pytest.mark.parametrize("shares", [(1, 0, 0), (1, 0), (0.4, 0, 0), (1, 0.3, 0.3), (1, 1, 0, 0)], ids=str)
def test_a_server_that_rejects_far_more_than_its_peers_is_ejected(shares):
    plan = last_plan([fleet(*shares)] * 2)
    assert weights(plan)["a"] == 0
    assert row(plan, "a").why == f"ejected: 4xx responses {shares[0]:.0%}, far more than its peers; back in 75 s"


def test_errors_that_all_servers_share_do_not_excuse_rejections():
    assert weights(last_plan([fleet(0.9, 0, 0, errors=0.02)] * 2))["a"] == 0


@pytest.mark.parametrize(
    "servers",
    [fleet(0.2, 0, 0), fleet(0.7, 0.4, 0.4), fleet(0.7, 0.2, 0.2, rate=0.2), fleet(1, 0, rate=0.05)],
    ids=["a small excess", "a burst that was scraped first", "chance", "three requests"],
)
def test_an_unclear_excess_neither_ejects_a_server_nor_counts_as_speed(servers):
    assert 0 < weights(last_plan([servers] * 2))["a"] < 1 / len(servers)


def test_a_server_that_may_be_shedding_load_stays_with_a_low_weight_if_the_others_are_full():
    plan = last_plan([fleet(0.4, 0, 0, seconds=1.0)] * 2)
    assert 0 < weights(plan)["a"] < 0.2
    assert "4xx responses 40%" in row(plan, "a").why


def test_clients_reports_eject_a_rejecting_server_at_once():
    plan = last_plan([fleet(0.4, 0, 0, seconds=1.0)], client_errors={"http://a:8000": 0.4})
    assert weights(plan)["a"] == 0


@pytest.mark.parametrize("share", [0.0, 0.3, 0.6, 1.0])
def test_a_server_that_is_ten_times_faster_keeps_its_weight_with_any_bad_input(share):
    before, during = ([server("c", each, seconds=0.002), *fleet(each, each)] for each in (0.0, share))
    assert weights(last_plan([before, *[during] * 20])) == pytest.approx({"a": 0.2, "b": 0.2, "c": 0.6})


def test_a_rejecting_majority_causes_a_panic_with_equal_weights():
    plan = last_plan([fleet(1, 1, 0)] * 2)
    assert plan.publish.panic
    assert set(weights(plan).values()) == {1 / 3}


def test_a_missing_signal_does_not_end_that_panic():
    unmeasured = [replace(each, optional_signals={}) for each in fleet(1, 1, 0)]
    assert last_plan([fleet(1, 1, 0), unmeasured]).publish.panic


@pytest.mark.parametrize("peer", [{"errors": 1.0}, {"rate": 0.0}, {"ready": False}], ids=str)
def test_a_peer_that_serves_nothing_does_not_show_that_the_input_is_valid(peer):
    assert not view([*fleet(0.6, 0.6), server("c", **peer)], ROUTED).faults.keys() & {"a", "b"}


def test_the_last_server_to_show_the_end_of_bad_input_is_not_ejected():
    ending = [fleet(1, 1, 1), fleet(0.95, 0.6, 0.4), fleet(0.7, 0.3, 0.1)]
    assert weights(last_plan(ending))["a"] > 0
    assert weights(last_plan([*ending, ending[-1]]))["a"] == 0


def test_a_repaired_server_regains_its_share():
    plan = last_plan([fleet(1, 0, 0)] * 2 + [fleet(0, 0, 0)] * 10)
    assert weights(plan)["a"] == pytest.approx(1 / 3, abs=0.01)


@pytest.mark.parametrize("shares", [(1, 0, 0), (1, 1, 0), (1, 1, 1)], ids=str)
def test_rejections_do_not_count_against_the_slo(shares):
    assert view(fleet(*shares), ROUTED).level.errors == 0


def test_an_llm_server_whose_rate_omits_rejections_loses_weight_and_is_ejected():
    rules = policy(routing={}, signals={"preset": "vllm"})
    optional = {Signal.REJECTIONS: 10.0, Signal.RESPONSES: 10.0}
    servers = [instance("a", rate=0.0, latency=None, optional_signals=optional), server("b")]
    assert 0 < weights(last_plan([servers], rules))["a"] < 0.45
    assert weights(last_plan([servers] * 2, rules))["a"] == 0


@pytest.mark.parametrize(
    ("signals", "section", "expected"),
    [
        ({}, "concurrency", set()),
        ({}, "routing", {Signal.REJECTIONS}),
        ({"errors": QUERY}, "routing", {Signal.REJECTIONS}),
        ({"rate": QUERY}, "routing", REJECTION_SIGNALS),
        ({"rate": QUERY, "rejections": QUERY}, "routing", {Signal.REJECTIONS}),
        ({"rate": QUERY, "rejections": None}, "routing", set()),
        ({"errors": None}, "routing", set()),
        ({"errors": None, "rejections": QUERY}, "routing", {Signal.REJECTIONS}),
    ],
)
def test_the_queries_for_rejections_follow_a_policys_overrides(signals, section, expected):
    rules = policy(signals={"preset": "fastapi", **signals}, **{section: {}})
    sent = {query.measurement for query in optional_queries_for(rules, load_preset("fastapi"))}
    assert sent == expected | SCRAPE_SIGNALS


@pytest.mark.parametrize(
    ("signal", "section", "needed"),
    [
        ("rejections", "concurrency", "routing: {}"),
        ("rejections", "routing", "signals.rate"),
        ("responses", "routing", "signals.rejections"),
    ],
)
def test_an_unused_query_for_rejections_is_reported(signal, section, needed):
    rules = policy(signals={"latency": QUERY, signal: QUERY}, **{section: {}})
    assert f"without `{needed}`" in dict(unused_field_warnings(rules.spec))["spec", "signals", signal]
