"""The backlog of HTTP jobs is demand, like that of a workers' queue."""

from dataclasses import replace

import pytest
from support.decide.decide_world import (
    change,
    demand_policy,
    hpa,
    instance,
    policy,
    published,
    queue,
    scale,
    snapshot,
    view,
)
from support.decide.tables import with_load

from trimtab_controller.decide.concurrency.controller import may_be_set_each_second
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.replicas.measure.saturation import scale_up_pressure
from trimtab_controller.decide.replicas.size.due_jobs import due_jobs_floor
from trimtab_controller.model.codec import decode_snapshot, encode_snapshot
from trimtab_controller.model.snapshot import Callers, DueWork, Known, QueueView, Unknown
from trimtab_controller.model.state import PolicyState

JOBS = {"routing": {}, "jobs": {}}
SLEEPING = {"scaleTargetRef": {"name": "m"}, "minReplicas": 0, "maxReplicas": 4, "idleAfter": "1m"}


def run(rules, ticks=12, rate=10.0, replicas=2, most=40, **readings):
    memory = PolicyState()
    plans = []
    for tick in range(ticks):
        servers = [instance(f"s{number}", rate=rate) for number in range(replicas)]
        seen = snapshot(servers, 1000.0 + 15 * tick, hpa=hpa(replicas, most), scale=scale(replicas), **readings)
        plan, memory = decide(rules, seen, memory)
        plans.append(plan)
    return plans


def test_jobs_ask_for_the_replicas_that_as_many_requests_of_workers_would():
    rules = demand_policy(40, concurrency={}, **JOBS)
    split, together, none = (
        run(rules, queue=workers, jobs=jobs)[-1].desired_replicas
        for workers, jobs in ((queue(1000, 2), queue(9000, 8)), (queue(10_000, 10), queue()), (queue(), queue()))
    )
    assert split == together > none


def test_a_backlog_of_jobs_raises_the_minimum_without_a_concurrency_limit():
    assert any(change(plan, "minReplicas") for plan in run(demand_policy(40, **JOBS), jobs=queue(10_000, 8)))


@pytest.mark.parametrize(("workers", "is_overloaded"), [(0, False), (100, True)])
def test_jobs_alone_are_no_overload_at_the_replica_limit(workers, is_overloaded):
    rules = demand_policy(2, concurrency={}, **JOBS)
    plan = run(rules, most=2, queue=queue(workers), jobs=queue(10_000, 8))[-1]
    assert (plan.overload is not None) is is_overloaded


@pytest.mark.parametrize(("jobs", "replicas"), [(queue(), None), (queue(1), 1), (queue(0, 1), 1)])
def test_a_job_wakes_a_service(jobs, replicas):
    asleep = hpa(1, 4, annotations={"trimtab/asleep": "2026-12-23T00:10:00Z"})
    seen = snapshot([], hpa=asleep, scale=scale(0), jobs=jobs, callers=Known(Callers()), ready_pods=0)
    plan, _ = decide(policy(scaling=SLEEPING, **JOBS), seen, PolicyState())
    assert (plan.scale and plan.scale.after) == replicas


@pytest.mark.parametrize(("jobs", "sleeps"), [(queue(), True), (queue(0, 1), False), (Unknown("denied"), False)])
def test_running_or_unreadable_jobs_keep_a_service_awake(jobs, sleeps):
    plans = run(policy(scaling=SLEEPING, **JOBS), 20, 0.0, 1, 4, jobs=jobs, callers=Known(Callers()), ready_pods=1)
    assert any(plan.publish.asleep for plan in plans) is sleeps


@pytest.mark.parametrize(("servers", "running", "replicas"), [(0, 0, 1), (1, 50, 3), (2, 50, 7)])
def test_without_a_limit_deferred_jobs_are_planned_by_those_that_run_on_a_replica(servers, running, replicas):
    jobs = Known(QueueView(0, running, due=(DueWork(4600.0, 50_000),), takes=10.0))
    seen = view([instance(f"s{number}") for number in range(servers)], policy(**JOBS), jobs=jobs)
    assert due_jobs_floor(seen, 0.0, 60.0).replicas == replicas


def test_the_journal_keeps_the_jobs_and_omits_them_for_other_policies():
    assert decode_snapshot(encode_snapshot(snapshot([], jobs=queue(3, 1)))).jobs == queue(3, 1)
    assert "jobs" not in encode_snapshot(snapshot([]))


def test_an_empty_job_queue_does_not_hide_a_violation_on_servers_without_a_load_metric():
    rules = policy(slo={"latency": "1s"}, **JOBS)
    seen = view([instance("s", latency=5.0, cpu=None)], rules, jobs=queue())
    assert scale_up_pressure(*with_load(seen), is_on_trial=False) is not None


def test_a_policy_with_jobs_does_not_use_the_per_second_limiter():
    assert may_be_set_each_second(policy(concurrency={"adaptive": True}, routing={}))
    assert not may_be_set_each_second(policy(concurrency={"adaptive": True}, **JOBS))


@pytest.mark.parametrize(("spec", "is_amended"), [({"routing": {}}, False), (JOBS, True)], ids=["unchanged", "jobs"])
def test_turning_jobs_on_amends_a_ranking_that_cannot_be_renewed(spec, is_amended):
    ranking = Known(replace(published().value, published_at=990.0))
    seen = snapshot([], published=ranking, jobs=queue(), instances_complete=False, metrics_problem="down")
    plan, _ = decide(policy(**spec), seen, PolicyState())
    assert plan.publish.amends_ranking is is_amended
