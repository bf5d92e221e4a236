"""Sleep stops no task of a backlog that could have been seen."""

import pytest
from support.decide.backlog_world import SCALING, UNREADABLE, bare_policy, bare_workers, readings
from support.decide.decide_world import hpa, instance, policy, scale
from support.decide.rule_world import Controller

from trimtab_common.signals import Signal
from trimtab_controller.hpa_documents.parse import ASLEEP
from trimtab_controller.model.snapshot import Callers, Known

SLEEPING = SCALING | {"minReplicas": 0, "idleAfter": "1m"}
NOBODY = {"callers": Known(Callers())}
SIGNS_OF_NO_WORK = {
    "list": {"was_touched": False, "hides_running_tasks": True},
    "rq": {"was_touched": False, "running": 0},
    "dramatiq": {"was_touched": False, "running": 0},
    "celery": {"was_touched": False, "running": 0, "is_scheduled_in_workers": True},
}
"""What the broker shows of two idle workers."""


def quiet(kind, listed=0, **changes):
    return NOBODY | readings(listed, **(SIGNS_OF_NO_WORK[kind] | changes))


def without_metrics(kind, scaling=SLEEPING):
    return Controller(bare_policy(backlog={kind: "tasks"}, scaling=scaling))


def with_metrics(kind, first_metrics):
    """Return a controller that has seen these metrics once."""
    controller = Controller(policy(backlog={kind: "tasks"}, scaling=SLEEPING))
    controller.tick(first_metrics, **quiet(kind))
    return controller


def measured(rate=0.0, in_flight=0.0):
    extra = {Signal.IN_FLIGHT: in_flight}
    return [instance(f"m-{n}", rate=rate, latency=1.0 if rate else None, errors=None, extra=extra) for n in range(2)]


def has_slept(controller):
    return any(plan.scale is not None and plan.scale.after == 0 for plan in controller.plans)


def holds(plan):
    return "; ".join(str(hold.reason) for hold in plan.holds)


@pytest.mark.parametrize("kind", SIGNS_OF_NO_WORK)
def test_idle_workers_without_metrics_sleep(kind):
    controller = without_metrics(kind)
    controller.show(bare_workers(), 2, **quiet(kind))
    assert has_slept(controller)


def test_a_plain_list_never_sleeps_without_idle_after():
    controller = without_metrics("list", SCALING)
    controller.show(bare_workers(), 60, **quiet("list"))
    assert not has_slept(controller)


@pytest.mark.parametrize(
    ("kind", "fields", "why"),
    [
        pytest.param("list", quiet("list", 1), "", id="a task waits"),
        pytest.param("list", quiet("list", was_touched=True), "", id="a task came and went"),
        pytest.param("celery", quiet("celery", prefetched=1), "", id="a task is prefetched"),
        pytest.param("rq", quiet("rq", running=1), "", id="a task runs"),
        pytest.param("celery", quiet("celery", scheduled=1), "not due yet", id="Celery holds a scheduled task"),
        pytest.param("celery", quiet("celery", running=1), "", id="a heartbeat reports a task"),
        pytest.param(
            "celery", quiet("celery", why_running_unknown="1 of 2 pods"), "1 of 2 pods", id="a worker is silent"
        ),
        pytest.param("list", quiet("list", why_running_unknown="0 of 2"), "0 of 2", id="Celery as a plain list"),
        pytest.param(
            "rq", quiet("rq", stranded=1, awaiting_worker=1), "until a worker", id="a killed worker left a task"
        ),
        pytest.param("list", NOBODY | UNREADABLE, "NOPERM", id="unreadable"),
        pytest.param("list", quiet("list", was_touched=None), "has come and gone", id="only the length"),
        pytest.param("rq", quiet("rq", running=None), "does not show the running tasks", id="hidden running tasks"),
    ],
)
def test_workers_without_metrics_stay_awake(kind, fields, why):
    controller = without_metrics(kind)
    plan = controller.show(bare_workers(), 3, **fields)
    assert not has_slept(controller)
    assert why in holds(plan)


def test_workers_that_are_not_ready_may_be_busy():
    controller = without_metrics("list")
    controller.show(bare_workers(ready=False), 3, **quiet("list"))
    assert not has_slept(controller)


@pytest.mark.parametrize("kind", ["rq", "dramatiq"])
def test_workers_sleep_beside_a_task_that_redis_holds_until_it_is_due(kind):
    controller = without_metrics(kind)
    controller.show(bare_workers(), 2, **quiet(kind, scheduled=1))
    assert has_slept(controller)


@pytest.mark.parametrize("gap", [NOBODY | UNREADABLE, quiet("list", was_touched=None)], ids=["unreadable", "unwatched"])
def test_a_tick_in_which_a_task_may_have_started_unseen_restarts_the_idle_time(gap):
    controller = without_metrics("list")
    controller.show(bare_workers(), 1, **quiet("list"))
    controller.tick(bare_workers(), **gap)
    controller.show(bare_workers(), 1, **quiet("list"))
    assert not has_slept(controller)
    controller.show(bare_workers(), 0.5, **quiet("list"))
    assert has_slept(controller)


@pytest.mark.parametrize(
    ("kind", "first_metrics", "changes", "sleeps"),
    [
        pytest.param("list", measured(rate=1.0), {}, True, id="a task was counted"),
        pytest.param("list", measured(in_flight=1.0), {}, True, id="a task was running"),
        pytest.param("list", measured(), {}, False, id="no task was ever counted"),
        pytest.param("celery", measured(rate=1.0), {"was_touched": None, "running": None}, True, id="only the length"),
        pytest.param("rq", measured(), {}, True, id="the broker stands in for blind metrics"),
        pytest.param("rq", measured(), {"running": None}, False, id="both are blind"),
        pytest.param("celery", measured(), {"hides_running_tasks": True}, False, id="the broker hides some tasks"),
        pytest.param("rq", measured(rate=1.0), {"running": 1}, False, id="the broker contradicts the metrics"),
    ],
)
def test_metrics_prove_idleness_only_once_they_have_counted_a_task(kind, first_metrics, changes, sleeps):
    controller = with_metrics(kind, first_metrics)
    plan = controller.show(measured(), 2, **quiet(kind, **changes))
    assert has_slept(controller) == sleeps
    assert ("never counted a task" in holds(plan)) == (not sleeps and not changes.get("running"))


@pytest.mark.parametrize(
    ("kind", "fields", "wakes"),
    [
        pytest.param("list", quiet("list"), False, id="nothing"),
        pytest.param("list", quiet("list", 1), True, id="a task waits"),
        pytest.param("list", quiet("list", was_touched=True), False, id="another worker took it"),
        pytest.param("celery", quiet("celery", prefetched=1), True, id="a stopped worker left a prefetched task"),
        pytest.param(
            "dramatiq", quiet("dramatiq", awaiting_worker=1), True, id="a stopped worker left a task unfinished"
        ),
        pytest.param("celery", quiet("celery", running=1), False, id="a stopping worker finishes its task"),
        pytest.param("celery", quiet("celery", scheduled=1), False, id="a countdown that is not due"),
        pytest.param("rq", quiet("rq", scheduled=1), False, id="a job that is not due"),
    ],
)
def test_no_task_is_stranded_while_the_workers_sleep(kind, fields, wakes):
    controller = without_metrics(kind)
    asleep = hpa(1, 20, annotations={ASLEEP: "2027-01-01T00:00:00Z"})
    plan = controller.tick([], hpa=asleep, scale=scale(0), **fields)
    assert plan.desired_replicas == int(wakes)
