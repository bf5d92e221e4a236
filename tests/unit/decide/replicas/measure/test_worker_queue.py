"""Requests that wait in the workers' queue, behind the concurrency limit."""

from dataclasses import replace

import pytest
from support.decide.decide_world import (
    NOTHING,
    demand_policy,
    hpa,
    instance,
    policy,
    published,
    queue,
    scale,
    snapshot,
)
from support.decide.rule_world import Controller, reasons, web_policy
from support.decide.tables import gateways, service, table

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.replicas.measure.worker_queue import find_bottleneck
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import arrival_rps
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import Known
from trimtab_controller.model.traffic import Traffic, TrafficTotals

SLO = {"latency": "3s"}
TICK_SECONDS = 15.0
REPLICA_RPS = 2.0
STEPS_ONLY = {"scaleTargetRef": {"name": "m"}, "minReplicas": 2, "maxReplicas": 40, "demand": None}


def servers(count, rps):
    extra = {Signal.IN_FLIGHT: rps / REPLICA_RPS}
    return [instance(f"m-{number}", rate=rps, cpu=None, latency=0.5, extra=extra) for number in range(count)]


def hold_still(rules, depth, in_flight, limit=4, ticks=10, **readings):
    """Return the plan for four replicas whose queue stays as it is."""
    fields = {"hpa": hpa(4, 40), "scale": scale(), "published": published(limit), "queue": queue(depth, in_flight)}
    instances = servers(4, REPLICA_RPS * min(in_flight, 4) / 4)
    memory = NOTHING
    for tick in range(ticks):
        plan, memory = decide(rules, snapshot(instances, at=1000.0 + TICK_SECONDS * tick, **fields | readings), memory)
    return plan


def run(rules, *, replicas, rps, burst=0, workers=1000, ticks=120):
    """Close the loop over replicas with one slot, which start in a minute. Return each tick's replicas and depth."""
    bounds, memory = hpa(replicas, 40).value, NOTHING
    sizes, rates, depths = [replicas] * 4, [rps / replicas] * 4, [0.0]
    for tick in range(ticks):
        ready = min(sizes[-4:])
        limit = min(ready, rules.spec.concurrency.max)
        slots = min(limit, workers)
        waiting = depths[-1] + rps * TICK_SECONDS + (burst if tick == 10 else 0)
        served = min(waiting, slots * REPLICA_RPS * TICK_SECONDS)
        depths.append(waiting - served)
        rates.append(served / TICK_SECONDS / ready)
        fields = {"hpa": Known(bounds), "scale": scale(sizes[-1]), "published": published(limit)}
        fields["queue"] = queue(int(depths[-1]), slots if depths[-1] else round(rps / REPLICA_RPS))
        instances = servers(ready, sum(rates[-4:]) / 4)
        plan, memory = decide(rules, snapshot(instances, at=1000.0 + TICK_SECONDS * tick, **fields), memory)
        bounds = bounds if plan.hpa is None else replace(bounds, spec=plan.hpa.after)
        sizes.append(bounds.spec.min_replicas)
    return sizes, depths


def one_slot(**concurrency):
    return demand_policy(40, concurrency={"perInstance": 1, **concurrency}, slo=SLO)


@pytest.mark.parametrize("adaptive", [False, True], ids=["fixed", "adaptive"])
@table(
    ("depth", "in_flight", "ticks", "is_full"),
    {
        "a backlog": (500, 4, 10, True),
        "a backlog that has just formed": (500, 4, 4, False),
        "less work than the latency target": (20, 4, 10, False),
        "too few workers": (500, 2, 10, False),
    },
)
def test_a_backlog_at_the_limit_shows_the_capacity(adaptive, depth, in_flight, ticks, is_full):
    capacity = hold_still(one_slot(adaptive=adaptive), depth, in_flight, ticks=ticks).capacity
    assert (capacity is not None and capacity.is_measured and capacity.rps == pytest.approx(1.8)) is is_full


def test_a_short_queue_slows_the_probing_of_the_capacity():
    assert (
        hold_still(one_slot(), 4, 4, ticks=40).capacity.rps < 2.2 < hold_still(one_slot(), 0, 4, ticks=40).capacity.rps
    )


@pytest.mark.slow
def test_a_steady_load_is_served_in_time():
    _, depths = run(one_slot(), replicas=7, rps=10.0, ticks=240)
    assert sum(depth > 30 for depth in depths) < 0.1 * len(depths)


def test_a_doubled_load_gets_its_replicas():
    sizes, depths = run(one_slot(), replicas=2, rps=8.0, ticks=60)
    assert sizes[-1] >= 5
    assert not any(depths[-20:])


def test_one_burst_is_planned_over_five_minutes():
    sizes, depths = run(one_slot(), replicas=4, rps=1.0, burst=6000, ticks=60)
    assert 8 <= max(sizes) <= 13  # 20 requests/s for five minutes, and the arrivals
    assert not depths[-1]


def test_a_backlog_adds_no_more_replicas_than_the_maximum_limit_fills():
    sizes, _ = run(one_slot(max=6), replicas=4, rps=1.0, burst=30_000, ticks=60)
    assert 6 <= max(sizes) <= 7


@pytest.mark.slow
def test_a_fleet_settles_just_above_its_workers():
    sizes, _ = run(one_slot(), replicas=4, rps=1.0, burst=100_000, workers=6, ticks=400)
    assert set(sizes[-200:]) <= {7, 8}


def test_a_fleet_keeps_enough_replicas_to_see_that_workers_are_lacking():
    sizes, _ = run(one_slot(), replicas=8, rps=1.0, burst=100_000, workers=6, ticks=80)
    assert sizes[-1] == 7


@pytest.mark.parametrize("follows_demand", [True, False], ids=["demand", "steps"])
@table(
    ("concurrency", "in_flight", "code"),
    {
        "concurrency.max": ({"max": 4}, 4, Code.QueueAtMaximum),
        "a pause": ({}, 0, Code.WorkersBelowLimit),
        "too few workers": ({}, 3, Code.WorkersBelowLimit),
    },
)
def test_a_queue_that_replicas_cannot_drain_adds_none_and_says_why(follows_demand, concurrency, in_flight, code):
    stepping = policy(scaling=STEPS_ONLY, concurrency={"perInstance": 1, **concurrency}, slo=SLO)
    plan = hold_still(one_slot(**concurrency) if follows_demand else stepping, 5000, in_flight)
    assert not [change for change in plan.changes if change.field == "minReplicas"]
    assert code in [hold.reason.code for hold in plan.holds]


def test_a_fleet_that_is_sized_by_slots_does_not_grow_for_a_lack_of_workers():
    rules = demand_policy(40, routing={}, concurrency={"perInstance": 1}, slo=SLO)
    memory = NOTHING
    for tick in range(20):
        done = 90 * tick
        totals = TrafficTotals(0.0, done + 3, done, busy_seconds=0.5 * done, completed_seconds=0.5 * done)
        fields = {"hpa": hpa(4, 40), "scale": scale(), "published": published(4), "queue": queue(5000, 3)}
        fields["traffic"] = Known(Traffic(totals, running=3, open_leased=3, slots=1))
        plan, memory = decide(rules, snapshot(servers(4, 1.5), at=1000.0 + TICK_SECONDS * tick, **fields), memory)
    assert plan.desired_replicas == 4
    assert Code.WorkersBelowLimit in [hold.reason.code for hold in plan.holds]


def test_a_request_that_is_about_to_start_causes_no_hold():
    assert Code.WorkersBelowLimit not in [hold.reason.code for hold in hold_still(one_slot(), 1, 2).holds]


def test_clients_still_learn_of_a_backlog_that_replicas_cannot_drain():
    rules = demand_policy(4, concurrency={"perInstance": 1}, slo=SLO)
    assert hold_still(rules, 5000, 2, hpa=hpa(4, 4)).overload.reason.code is Code.RequestsWaiting


@pytest.mark.parametrize(("admitted", "lacks_workers"), [(0, True), (2, False)])
def test_requests_of_the_gateways_also_use_up_the_limit(admitted, lacks_workers):
    readings = {"published": published(4), "queue": queue(500, 2)}
    view = service(servers(4, 2.0), one_slot(), admission=gateways(in_flight=admitted), **readings)
    assert (find_bottleneck(view) is not None) is lacks_workers


@table(
    ("growth", "rps"),
    {"a backlog that keeps growing": ([120] * 8, 16.0), "a batch": ([960] + [0] * 7, 8.0)},
)
def test_only_the_lasting_growth_of_a_backlog_counts_as_arrivals(growth, rps):
    controller, depth = Controller(one_slot()), 500
    for step in [0] * 8 + growth:
        depth += step
        controller.tick(servers(4, REPLICA_RPS), published=published(4), queue=queue(depth, 4))
    assert arrival_rps(controller.state.replicas.arrivals) == pytest.approx(rps)


def test_the_end_of_a_backlog_does_not_count_as_arrivals_under_a_long_target():
    controller = Controller(web_policy(concurrency={"perInstance": 1}, slo={"latency": "2m"}))
    for depth in [1800] * 8 + list(range(1800, 0, -90)):
        controller.tick(servers(4, REPLICA_RPS), published=published(4), queue=queue(depth, 4))
    assert arrival_rps(controller.state.replicas.arrivals) == pytest.approx(2.0)


@pytest.mark.parametrize(("warm_up", "target", "seconds"), [("40s", 3, 80), ("40s", 200, 200), ("200s", 3, 300)])
def test_a_stored_backlog_drains_within_the_target_or_two_startups(warm_up, target, seconds):
    rules = web_policy({"warmUp": warm_up}, concurrency={"perInstance": 1}, slo={"latency": f"{target}s"})
    plan = Controller(rules).show(servers(4, REPLICA_RPS), published=published(4), queue=queue(2400, 4))
    assert plan.demand.backlog.draining == pytest.approx(2400 / seconds)


@pytest.mark.parametrize(("minutes", "is_measured"), [(3, False), (5, True)])
def test_a_backlog_shows_the_capacity_only_once_the_rates_cover_it(minutes, is_measured):
    controller = Controller(web_policy(concurrency={"perInstance": 1}, signals={"preset": "fastapi", "window": "4m"}))
    controller.show(servers(4, 1.0), 6, published=published(4), queue=queue(0, 2))
    plan = controller.show(servers(4, REPLICA_RPS), minutes, published=published(4), queue=queue(500, 4))
    assert plan.capacity.is_measured is is_measured


def test_replicas_that_are_added_during_a_pause_do_not_count_as_tried():
    controller = Controller(one_slot(perInstance=5))
    controller.show(servers(4, 0.0), 1, published=published(20), queue=queue(500, 0))
    controller.show(servers(6, 0.0), 2, published=published(30), queue=queue(500, 0))
    plan = controller.tick(servers(6, REPLICA_RPS), published=published(30), queue=queue(500, 6))
    assert Code.TryingWorkers in reasons(plan)
