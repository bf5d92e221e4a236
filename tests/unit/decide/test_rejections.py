"""A server is judged by its excess of 4xx responses over its peers."""

from dataclasses import replace
from itertools import groupby
from statistics import fmean

import pytest
from support.decide.decide_world import NOTHING, instance, policy, row, snapshot, view, weights

from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.unused_fields import unused_field_warnings
from trimtab_common.signals import REJECTION_SIGNALS, SCRAPE_SIGNALS, Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.instances import build_members
from trimtab_controller.decide.rejections import with_excess_rejections
from trimtab_controller.model.state import OutlierRecord, RoutingState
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


@pytest.mark.parametrize(("share", "is_ejected"), [(0.4, True), (0.97, False)])
def test_a_slow_server_is_ejected_only_if_its_peer_accepts_enough_requests(share, is_ejected):
    slow = instance("a", rate=10.0, latency=8.0, cpu=0.3, optional_signals={Signal.REJECTIONS: 4.9})
    fast = instance("b", rate=1.0, latency=0.02, cpu=0.1, optional_signals={Signal.REJECTIONS: share})
    plan = last_plan([[slow, fast]] * 4, policy(routing={}, slo={"latency": "1s"}))
    assert (weights(plan)["a"] == 0) is is_ejected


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


def judge_first(servers, routing, now):
    """Return the first server's metrics, as judged with these earlier weights and ejections."""
    members = build_members(snapshot(servers, at=now), NOTHING, {}, None)
    return with_excess_rejections(members, routing, 60.0, now)[0].facts


def follow_weights(own_shares, *, rps=45.0, stray_rps=0.0, invalid_share=0.0):
    """Return the plans for three servers whose requests follow the weights. `a` also rejects its tick's share."""
    state = NOTHING
    recent = [dict.fromkeys("abc", 1 / 3)] * 4
    plans = []
    for tick, own_share in enumerate(own_shares):
        servers = []
        for name in "abc":
            routed_rps = rps * fmean(each[name] for each in recent[-4:])
            share = min(invalid_share + (own_share if name == "a" else 0.0), 1.0)
            rate = routed_rps + stray_rps
            servers.append(server(name, (share * routed_rps + stray_rps) / rate if rate else 0.0, rate=rate))
        plan, state = decide(ROUTED, snapshot(servers, at=1000.0 + 15 * tick), state)
        plans.append(plan)
        recent.append(weights(plan))
    return plans


@pytest.mark.parametrize("invalid_share", [0.0, 0.2])
@pytest.mark.parametrize("stray_rps", [0.1, 1.0, 5.0])
def test_a_repaired_server_regains_its_share_although_all_servers_get_stray_4xx(stray_rps, invalid_share):
    plans = follow_weights([0, 1, 1, 1, *[0] * 16], stray_rps=stray_rps, invalid_share=invalid_share)
    assert min(weights(plan)["a"] for plan in plans) == 0
    assert weights(plans[-1])["a"] == pytest.approx(1 / 3, abs=0.05)


def test_an_ejected_server_keeps_its_speed_while_it_gets_only_stray_4xx():
    plans = follow_weights([0, *[0.6] * 3, *[0] * 4], stray_rps=1.0)
    assert [weights(plan)["a"] > 0 for plan in plans[-2:]] == [False, True]
    without_strays = follow_weights([0, *[0.6] * 3, *[0] * 4])[-1].breakdown.capacity["a"]
    assert plans[-1].breakdown.capacity["a"] == pytest.approx(without_strays, rel=0.02)


def test_a_returning_server_is_not_blamed_for_the_strays_from_before_its_return():
    state = RoutingState({"a": 1 / 3, "b": 1 / 3, "c": 1 / 3}, {"a": OutlierRecord("a", None, 0.0, 900.0, 995.0)})
    servers = [server("a", 0.8, rate=5.0), server("b", 0.2, rate=20.0), server("c", 0.2, rate=20.0)]
    assert not judge_first(servers, state, 1000.0).is_rejecting
    assert judge_first(servers, state, 1100.0).is_rejecting


def test_4xx_that_all_servers_have_do_not_make_a_change_of_speed_more_certain():
    def speed_after_one_slow_request(stray_rps):
        rate = 1 / 60 + stray_rps
        before = [server(name, stray_rps / rate, rate=rate, seconds=5.0) for name in "abc"]
        after = [server("a", stray_rps / rate, rate=rate, seconds=50.0), *before[1:]]
        return last_plan([before, after]).breakdown.capacity["a"]

    assert speed_after_one_slow_request(0.04) == pytest.approx(speed_after_one_slow_request(0.0), rel=0.01)


def test_a_server_with_a_low_weight_is_blamed_although_its_peers_have_more_4xx():
    state = RoutingState({"a": 0.25, "b": 0.375, "c": 0.375})
    servers = [server("a", 0.6, rate=4.0), server("b", 0.2, rate=13.0), server("c", 0.2, rate=13.0)]
    assert judge_first(servers, state, 1000.0).is_rejecting


def test_a_server_that_keeps_rejecting_beside_bad_input_is_ejected_again():
    plans = follow_weights([0, *[0.5] * 30], invalid_share=0.2)
    is_ejected = [weights(plan)["a"] == 0 for plan in plans]
    assert [ejected for ejected, _ in groupby(is_ejected)][:4] == [False, True, False, True]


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
