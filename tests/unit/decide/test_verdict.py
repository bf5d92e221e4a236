"""The verdict on the SLO covers all requests of a service, as its clients see them."""

import pytest
from support.decide.decide_world import instance, policy, published, queue, snapshot
from support.decide.tables import table

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.sample import Stale
from trimtab_controller.model.slo_status import slo_status
from trimtab_controller.model.snapshot import DueWork, Known, QueueView, Unknown
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.traffic import Traffic, TrafficTotals

ONE_SECOND = {"latency": "1s"}


def servers(*seconds, rate=2.0, has_quantile=True):
    return [
        instance(f"s{index}", rate=rate, latency=each, extra={Signal.LATENCY_QUANTILE: each} if has_quantile else {})
        for index, each in enumerate(seconds)
    ]


def judge(instances, *ticks, slo=ONE_SECOND):
    """Return the plan after one tick for each mapping of readings, 15 s apart."""
    state = PolicyState()
    for index, readings in enumerate(ticks or [{}]):
        plan, state = decide(policy(slo=slo), snapshot(instances, at=1000.0 + 15 * index, **readings), state)
    return plan


def summary(plan):
    return str(plan.level.objectives[0])


@table(
    ("instances", "status", "label"),
    {
        "one of two is slow": (servers(1.3, 0.2), "over", "estimated p95 latency"),
        "one of four is slow": (servers(1.3, 0.2, 0.2, 0.2), "over", "estimated p95 latency"),
        "one of thirty is slow": (servers(1.3, *[0.2] * 29), "kept", "estimated p95 latency"),
        "equal servers": (servers(0.9, 0.9), "kept", "p95 latency"),
        "a slow mean": (servers(1.3, 0.2, 0.2, 0.2, has_quantile=False), "over", "mean latency"),
        "a mean that cannot decide": (servers(0.7, 0.7, has_quantile=False), "unknown", "mean latency"),
        "a low mean": (servers(0.2, 0.3, has_quantile=False), "kept", "mean latency"),
        "a server has stopped reporting": (
            [*servers(0.2), instance("lost", rate=Stale(2.0, 90.0), latency=Stale(0.2, 90.0))],
            "unknown",
            "p95 latency",
        ),
    },
)
def test_every_server_counts_by_its_share_of_the_requests(instances, status, label):
    level = judge(instances).level
    assert (slo_status(level)[0], level.objectives[0].label) == (status, label)


def test_an_ejected_server_counts_in_the_verdict_but_not_in_the_decisions():
    fleet = [*servers(0.2, 0.2, 0.2), instance("bad", errors=1.0, rate=2.0)]
    level = judge(fleet, {"published": published(weights={"s0": 0.4, "s1": 0.3, "s2": 0.3, "bad": 0.0})}).level
    assert (level.objectives[-1].measured, level.objectives[-1].violated, level.failing) == (0.25, True, None)


def test_the_fleets_histogram_gives_the_quantile_without_scaling_but_steers_nothing():
    plan = judge(servers(1.3, 0.2), {"fleet_quantiles": {Signal.LATENCY_QUANTILE: 1.25}})
    assert summary(plan).startswith("p95 latency 1.25 s, target 1 s: violated")
    assert plan.level.latency == pytest.approx(0.75)


def deferred(due_at):
    return Known(QueueView(0, 1, due=(DueWork(due_at, 500),)))


@table(
    ("readings", "expected"),
    {
        "the queue": ({"queue": queue(400)}, "100 s, target 1 s: violated (400 waiting in the request queue for about"),
        "a short queue": ({"queue": queue(1)}, "0.45 s, target 1 s: met (1 waiting"),
        "jobs": ({"jobs": queue(8)}, "2.2 s, target 1 s: violated (8 waiting in the job queue"),
        "the gateways": ({"traffic": Known(Traffic(waiting=8))}, "violated (8 waiting at the gateways"),
        "a job at the gateways": ({"traffic": Known(Traffic(waiting=8, open_jobs=8))}, "0.2 s, target 1 s: met"),
        "deferred requests": ({"queue": deferred(2000.0)}, "0.2 s, target 1 s: met"),
        "overdue batch lines": ({"jobs": deferred(900.0)}, "violated (deferred requests are waiting beyond"),
        "an unreadable queue": ({"queue": Unknown("refused")}, "unknown (the wait before the servers cannot"),
    },
)
def test_the_wait_before_the_servers_counts(readings, expected):
    assert expected in summary(judge(servers(0.2, 0.2), readings))


@pytest.mark.parametrize("backlog", [queue(400), deferred(900.0)], ids=["waiting", "overdue"])
def test_a_backlog_violates_no_policy_without_a_stated_target(backlog):
    assert slo_status(judge(servers(0.2, 0.2), {"queue": backlog}, slo={}).level)[0] == "kept"


@pytest.mark.parametrize(("ticks", "status"), [(1, "unknown"), (4, "unknown"), (6, "over")])
def test_a_queue_that_nobody_serves_is_late_once_it_has_stood_for_the_target(ticks, status):
    idle = [instance("s0", rate=0.0, latency=None)]
    assert slo_status(judge(idle, *[{"queue": queue(3)}] * ticks, slo={"latency": "1m"}).level)[0] == status


@table(
    ("late_per_tick", "answered_per_tick", "status"),
    {
        "on time": (1, 60, "kept"),
        "late": (12, 60, "over"),
        "most requests bypass the gateways": (0, 10, "unknown"),
        "the counters are reset": (-12, -60, "unknown"),
    },
)
def test_the_gateways_count_of_late_requests_decides_where_a_mean_cannot(late_per_tick, answered_per_tick, status):
    totals = (TrafficTotals(completions=900 + answered_per_tick * n, late=90 + late_per_tick * n) for n in range(4))
    plan = judge(servers(0.7, 0.7, has_quantile=False), *({"traffic": Known(Traffic(each))} for each in totals))
    assert slo_status(plan.level)[0] == status
