"""No replicas are added while the new ones get no requests."""

from dataclasses import replace

import pytest
from support.decide.decide_world import published, queue
from support.decide.rule_world import START, Controller, fleet, raised_minimum, reasons, server, web_policy

from trimtab_common.signals import Signal
from trimtab_controller.model.reason import Code

OLD, NEW = START - 7200.0, START - 600.0
SLOW = fleet(100.0, 8.0, created_at=OLD)


def idle(count=2, created_at=NEW, **fields):
    return [server(f"new-{number}", **{"rps": 0.0, **fields}, created_at=created_at) for number in range(count)]


def unused_pods(plan):
    reason = reasons(plan).get(Code.ReplicasUnused)
    return reason and reason.values["pods"]


@pytest.mark.parametrize(
    ("others", "is_reported"),
    [
        pytest.param(idle(), True, id="two new replicas are idle"),
        pytest.param(idle(created_at=OLD), True, id="created in the same second as the busy ones"),
        pytest.param(
            [*idle(), server("newest", created_at=START, extra={Signal.RATE: None})], True, id="a third has no rate"
        ),
        pytest.param(idle(1), False, id="a single one may be faulty"),
        pytest.param(idle(created_at=OLD - 60.0), False, id="the idle ones are older"),
        pytest.param([*idle(), server("newest", 100.0, 8.0, created_at=START)], False, id="a newer one gets requests"),
        pytest.param(idle(rps=1.0, extra={Signal.IN_FLIGHT: 0.0}), False, id="they finish a few requests"),
        pytest.param(idle(extra={Signal.IN_FLIGHT: 1.0}), False, id="their first requests still run"),
        pytest.param(idle(extra={Signal.QUEUE: 1.0}), False, id="their first requests wait"),
        pytest.param(idle(extra={Signal.RATE: None}), False, id="their rates are unknown"),
        pytest.param(idle(ready=False), False, id="they are still starting"),
    ],
)
def test_only_several_newest_replicas_without_any_request_are_unused(others, is_reported):
    assert (unused_pods(Controller().show([*SLOW, *others])) is not None) == is_reported


@pytest.mark.parametrize(
    ("servers", "spec", "readings"),
    [
        pytest.param(fleet(created_at=OLD), {}, {"queue": queue(500, 400)}, id="a long queue within the SLO"),
        pytest.param(fleet(100.0, 60.0, cpu=0.1, created_at=OLD), {"slo": {}}, {}, id="a violation without a trial"),
    ],
)
def test_unused_replicas_are_named_whenever_more_would_be_of_use(servers, spec, readings):
    assert unused_pods(Controller(web_policy(**spec)).show([*servers, *idle()], 1, **readings)) is not None


def test_the_reason_names_the_idle_pods_and_the_remedy():
    reason = str(reasons(Controller().show([*SLOW, *idle()]))[Code.ReplicasUnused])
    assert all(words in reason for words in ("new-0", "new-1", "gateway", "reconnect"))
    assert "m-0" not in reason


def test_replicas_that_trimtab_has_ejected_are_not_unused():
    weights = {pod.name: 0.25 for pod in SLOW} | {"new-0": 0.0, "new-1": 0.0}
    assert unused_pods(Controller().show([*SLOW, *idle()], published=published(weights=weights))) is None


@pytest.mark.parametrize(("minutes", "is_reported"), [(2, False), (4, True)], ids=["7 requests", "15 requests"])
def test_a_replica_is_unused_only_after_it_has_missed_ten_requests(minutes, is_reported):
    servers = [*fleet(0.1, 40.0, created_at=OLD), *idle()]
    assert (unused_pods(Controller().show(servers, minutes)) is not None) == is_reported


def test_a_gap_between_ticks_counts_as_one_rate_window_only():
    controller = Controller()
    servers = [*fleet(0.1, 40.0, created_at=OLD), *idle()]
    controller.tick(servers)
    assert unused_pods(controller.tick(servers, seconds=3600.0)) is None


@pytest.mark.parametrize(
    ("reporting", "problem"),
    [
        pytest.param(0, "timeout", id="no answer"),
        pytest.param(4, "partial", id="a partial answer"),
        pytest.param(0, None, id="no series"),
    ],
)
def test_missing_metrics_do_not_restart_the_count(reporting, problem):
    controller = Controller()
    busy = fleet(0.1, 40.0, created_at=OLD)
    controller.show([*busy, *idle()], 4)
    silent = [replace(pod, signals={}) for pod in (*busy[reporting:], *idle())]
    controller.tick([*busy[:reporting], *silent], metrics_problem=problem)
    assert unused_pods(controller.tick([*busy, *idle()])) is not None


@pytest.mark.parametrize(
    ("busy", "scaling"),
    [
        pytest.param(fleet(300.0, 8.0, created_at=OLD), {}, id="a trial"),
        pytest.param(fleet(300.0, 8.0, created_at=OLD, queued=50.0), {}, id="a standing queue"),
        pytest.param(fleet(300.0, 8.0, created_at=OLD, queued=50.0), {"demand": None}, id="pressure, without demand"),
    ],
)
def test_nothing_adds_replicas_until_the_new_ones_get_requests(busy, scaling):
    controller = Controller(web_policy(scaling))
    plan = controller.show([*busy, *idle()], 4)
    assert (raised_minimum(plan), plan.desired_replicas) == (None, 6)

    used = [replace(pod, signals=busy[0].signals) for pod in idle()]
    plan = controller.show([*busy, *used], 1)
    assert raised_minimum(plan) > 6
    assert unused_pods(plan) is None


def test_crashes_add_no_replicas_while_the_new_ones_are_unused():
    controller = Controller()
    servers = [*fleet(created_at=OLD), *idle()]
    controller.show(servers)
    for number in (0, 1):
        servers[number] = replace(servers[number], restarts=1)
        plan = controller.tick(servers)
    assert (raised_minimum(plan), plan.desired_replicas) == (None, 6)


def test_a_schedule_still_adds_replicas():
    schedule = {"name": "day", "from": "00:00", "to": "23:00", "timezone": "UTC", "minReplicas": 12}
    assert raised_minimum(Controller(web_policy({"schedules": [schedule]})).show([*SLOW, *idle()])) == 12


def test_a_healthy_fleet_may_shed_its_unused_replicas():
    plan = Controller().show([*fleet(created_at=OLD), *idle(4)], 10)
    assert plan.desired_replicas < 8
    assert unused_pods(plan) is None


def test_unused_replicas_do_not_dilute_the_measured_capacity():
    plan = Controller().show([*fleet(100.0, 8.0, created_at=OLD, queued=50.0), *idle()], 4)
    assert plan.capacity.rps == pytest.approx(90.0)


def test_unused_replicas_are_named_although_a_trial_has_failed_meanwhile():
    controller = Controller(web_policy(slo={"latency": "120s"}))
    long_jobs = fleet(0.02, 300.0, created_at=OLD)
    controller.show(long_jobs, 16)
    plan = controller.show([*long_jobs, *idle(3)], 25)
    assert unused_pods(plan) is not None
    assert Code.ReplicasDoNotHelp not in reasons(plan)
