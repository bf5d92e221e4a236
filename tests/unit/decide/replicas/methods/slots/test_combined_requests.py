"""The controller's decisions for a service whose gateways combine requests."""

from dataclasses import replace

import pytest
from support.decide.decide_world import hpa, instance, policy, scale, snapshot

from lab.simulations.scaling.combine.command import compare
from trimtab_common.policy.presets import load_preset
from trimtab_common.signals import Signal
from trimtab_common.traffic_report import KEY_TTL_SECONDS, Activity, GatewayReport, ServerReport
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.replicas.measure.traffic_history import span_of
from trimtab_controller.decide.replicas.methods.slots.combined_calls import calls_of
from trimtab_controller.model.plan import SlotCalculation
from trimtab_controller.model.reason import Code
from trimtab_controller.model.slots_state import TrafficCounts
from trimtab_controller.model.snapshot import Known, ResourceTarget
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.traffic import EndpointTraffic, Traffic, TrafficTotals
from trimtab_controller.observe.gateway_signals import with_riders
from trimtab_controller.observe.prometheus.promql import signal_queries_for
from trimtab_controller.observe.traffic import parse_traffic

REPLICAS = 10
SCALING = {"scaleTargetRef": {"name": "m"}, "minReplicas": 1, "maxReplicas": 40}
SECOND = TrafficCounts(1.0, 400, 400, busy_seconds=10.0, riders=300, shareable_seconds=6.0, response_seconds=50.0)
"""Ten busy servers, with calls of four that take 0.1 s."""


def combining(*, combine=True, latency="1s", **scaling):
    sections = {"routing": {"combine": combine}, "concurrency": {"perInstance": 1}, "slo": {"latency": latency}}
    return policy(**sections, scaling=SCALING | scaling)


def steady_plan(counts=SECOND, *, server_rps=10.0, waiting=0, ticks=8, new_riders=0, busy_factor=1.0, **rules):
    """Return the plan after these counts in every second. Each server reports `server_rps` calls."""
    servers = [instance(f"s{n}", rate=server_rps, cpu=1.0) for n in range(REPLICAS)]
    servers = with_riders(servers, {each.endpoint: Activity(riders=counts.riders / REPLICAS) for each in servers})
    endpoints = {each.endpoint: EndpointTraffic(1) for each in servers}
    rules = combining(**rules)
    state = PolicyState()
    for at in range(0, 60 * ticks, 60):
        sums = {name: at * getattr(counts, name) for name in ("riders", "shareable_seconds", "response_seconds")}
        busy = at * counts.busy_seconds
        arrivals = at * (counts.arrived + new_riders)
        totals = TrafficTotals(0.0, arrivals, at * counts.finished, 0, 0, busy, busy / busy_factor, **sums)
        riders = at * new_riders
        traffic = Traffic(totals, waiting, REPLICAS, endpoints=endpoints, riders=riders, rider_rps=counts.riders)
        autoscaler = hpa(REPLICAS, 40, targets=(ResourceTarget("cpu", 1000),), current_replicas=REPLICAS)
        seen = snapshot(servers, 1000.0 + at, traffic=Known(traffic), hpa=autoscaler, scale=scale(REPLICAS))
        plan, state = decide(rules, seen, state)
    return plan


@pytest.mark.parametrize(
    ("changes", "time_share"),
    [
        pytest.param({"response_seconds": 60.0}, 0.55, id="the target allows four times the size"),
        pytest.param({"response_seconds": 4.0}, 0.475, id="no more in one step"),
        pytest.param({"response_seconds": 120.0}, 0.7, id="twice the size"),
        pytest.param({"response_seconds": 300.0}, 1.0, id="the target allows no growth"),
        pytest.param({"late": 11}, 1.0, id="late requests use half of the budget"),
        pytest.param({"refused": 11}, 1.0, id="refusals too"),
        pytest.param({"shareable_seconds": 0.0}, 1.0, id="no gain from lists"),
        pytest.param({"riders": 0}, 1.0, id="no calls"),
    ],
)
def test_calls_are_expected_to_grow_as_far_as_the_slo_allows(changes, time_share):
    assert calls_of(combining().spec.slo, replace(SECOND, **changes)).time_share == pytest.approx(time_share)


def test_a_fleet_that_is_always_busy_shrinks_if_larger_calls_save_time():
    assert steady_plan(waiting=4).hpa.after.min_replicas < REPLICAS
    assert steady_plan(waiting=4).desired_replicas <= 7
    assert steady_plan(replace(SECOND, shareable_seconds=0.0)).desired_replicas > REPLICAS


def test_the_time_of_a_whole_call_leaves_less_time_to_wait():
    no_gain = replace(SECOND, shareable_seconds=0.0)
    smaller_calls = replace(no_gain, riders=1)
    with_calls = steady_plan(no_gain, latency="90ms").demand.replicas
    assert with_calls > steady_plan(smaller_calls, latency="90ms").demand.replicas
    assert with_calls == steady_plan(replace(no_gain, riders=390), server_rps=1.0, latency="90ms").demand.replicas


def test_members_of_running_calls_have_arrived_but_show_no_duration_yet():
    demand = steady_plan(replace(SECOND, shareable_seconds=0.0), new_riders=100, busy_factor=1.25).demand
    assert (demand.arriving, demand.request_seconds) == pytest.approx((500.0, 0.02))


def test_a_duration_covers_enough_calls_however_large_they_are():
    spans = [SECOND, SECOND.plus(SECOND)]
    assert span_of(spans, finished=150) is spans[1]


@pytest.mark.parametrize(("server_rps", "is_bypassed"), [(10.0, False), (35.0, True)], ids=["none", "a bypass"])
def test_a_bypass_is_detected_by_comparing_calls_with_calls(server_rps, is_bypassed):
    assert isinstance(steady_plan(server_rps=server_rps, ticks=4).demand, SlotCalculation) != is_bypassed


def test_a_gateway_that_combines_adds_to_one_that_does_not():
    older = GatewayReport(1, servers={"a": ServerReport(1)})
    newer = GatewayReport(1, riders=3, servers={"b": ServerReport(1, recent=Activity(riders=30.0))})
    fields = {f"gateway:{n}": f"9000 {report.to_json()}" for n, report in enumerate((older, newer))}
    fields |= {"at": "1000", "riders": "7", "shareable_seconds": "1.5", "response_seconds": "2.5"}
    traffic, _ = parse_traffic(fields, 1000 * KEY_TTL_SECONDS, ())
    assert traffic.totals == TrafficTotals(riders=7, shareable_seconds=1.5, response_seconds=2.5)
    assert (traffic.running, traffic.open_requests, traffic.rider_rps, traffic.missing) == (2, 5, 30.0, "")


def test_a_server_that_gets_larger_calls_does_not_rank_as_slow():
    servers = [instance("calls", rate=5.0, latency=0.2), instance("singles", rate=10.0, latency=0.1)]
    servers = with_riders(servers, {servers[0].endpoint: Activity(riders=15.0)})
    plan, _ = decide(combining(), snapshot(servers), PolicyState())
    assert plan.breakdown.capacity["calls"] > plan.breakdown.capacity["singles"]


def test_the_rates_and_ratios_of_a_server_count_members():
    server = instance("a", rate=10.0, errors=0.2, optional_signals={Signal.RESPONSES: 11.0})
    counted, other = with_riders([server, instance("b")], {server.endpoint: Activity(riders=30.0)})
    assert (counted.fresh_value(Signal.RATE), counted.fresh_value(Signal.ERRORS)) == (40.0, 0.05)
    assert (counted.optional_signals, other) == ({Signal.RESPONSES: 41.0}, instance("b"))


@pytest.mark.parametrize("combine", [False, True])
def test_a_servers_counter_of_arrivals_is_not_read_where_it_counts_calls(combine):
    queries = signal_queries_for(combining(combine=combine), load_preset("fastapi"))
    assert any(query.measurement is Signal.ARRIVED for query in queries) != combine


@pytest.mark.parametrize(
    ("rules", "autoscaler", "has_target", "is_named"),
    [
        pytest.param(combining(), Known(None), False, False, id="no default"),
        pytest.param(combining(combine=False), Known(None), True, False, id="the default without combining"),
        pytest.param(combining(cpu={"target": 70}), Known(None), True, True, id="in the policy"),
        pytest.param(combining(combine=False, cpu={"target": 70}), Known(None), True, False, id="the same without"),
        pytest.param(combining(), hpa(), True, True, id="in the user's HPA"),
    ],
)
def test_a_cpu_target_is_left_out_or_named(rules, autoscaler, has_target, is_named):
    plan, _ = decide(rules, snapshot([instance("a")], hpa=autoscaler, scale=scale(2)), PolicyState())
    written = autoscaler.value.spec if plan.hpa is None else plan.hpa.after
    assert (written.target("cpu") == 70) == has_target
    assert (Code.CpuTargetPreventsBatches in {hold.reason.code for hold in plan.holds}) == is_named


@pytest.mark.slow
def test_combined_queries_need_far_fewer_replica_hours_within_the_slo():
    outcome = compare(0)
    assert outcome.kind == "queries"
    assert outcome.hours_ratio < 0.6
    assert outcome.late_combined < 0.05
