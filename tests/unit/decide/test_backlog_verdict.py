"""The verdict on the workers of a backlog, and the backlog's figures in reports."""

from itertools import cycle, islice

import pytest
from support.decide.backlog_world import UNREADABLE, bare_policy, bare_workers, readings
from support.decide.decide_world import instance, policy
from support.decide.rule_world import Controller

from trimtab_common.signals import Signal
from trimtab_controller.model.backlog import BacklogFlow
from trimtab_controller.model.backlog_report import backlog_report
from trimtab_controller.model.slo_status import slo_report, slo_status
from trimtab_controller.model.snapshot import NotAsked

TARGET = {"latency": "1m"}
FLOW = BacklogFlow(15.0, before=5, still_listed=2)
TURNED_OVER = BacklogFlow(15.0, before=6, still_listed=0)
ONLY_THE_WAIT = "covers only the wait in the broker"


def waited(least, most, listed=5, **fields):
    return readings(listed, flow=FLOW, oldest_wait_seconds=least, max_wait_seconds=most, **fields)


def empty(**fields):
    return readings(oldest_wait_seconds=0.0, max_wait_seconds=0.0, **fields)


def watched(minutes=2.0, **spec):
    """Return a controller that has followed an empty backlog for some time."""
    controller = Controller(bare_policy(**{"slo": TARGET, **spec}))
    controller.show(bare_workers(), minutes, **readings(flow=BacklogFlow(15.0, 0, 0), was_touched=False))
    return controller


@pytest.mark.parametrize(
    ("fields", "status", "text"),
    [
        pytest.param(waited(45.0, 60.0), "kept", ONLY_THE_WAIT, id="on time"),
        pytest.param(waited(60.0, 75.0), "unknown", "60 to 75 s", id="the bounds enclose the target"),
        pytest.param(waited(0.0, 75.0), "unknown", "a shorter `interval` narrows", id="the next step for a range"),
        pytest.param(waited(15.0, None), "unknown", "at least 15 s", id="it waited before the first reading"),
        pytest.param(waited(61.0, 76.0), "over", "oldest wait 61 to 76 s", id="late"),
        pytest.param(waited(0.0, None, listed=0), "unknown", "for an unknown time", id="waiting tasks may be hidden"),
        pytest.param(empty(unseen_queues=("tasks",), was_touched=True), "kept", "", id="seen by an earlier process"),
        pytest.param(empty(stranded=3), "unknown", "3 tasks were taken by a worker that is gone", id="stranded"),
        pytest.param(waited(61.0, 76.0, stranded=3), "over", "a worker that is gone", id="late and stranded"),
        pytest.param(readings(5, why_only_length="equal items"), "unknown", "equal items", id="only the length"),
        pytest.param(readings(5, flow=FLOW), "unknown", "5 waiting, for an unknown time", id="unknown age"),
        pytest.param(empty(was_touched=True), "kept", ONLY_THE_WAIT, id="taken at once"),
        pytest.param(empty(was_touched=False, running=1), "kept", ONLY_THE_WAIT, id="only running"),
        pytest.param(readings(was_touched=False), "idle", "no tasks", id="idle"),
        pytest.param(UNREADABLE, "unknown", "NOPERM", id="unreadable"),
    ],
)
def test_workers_without_metrics_are_judged_by_the_oldest_wait(fields, status, text):
    actual, explanation = slo_status(watched().tick(bare_workers(), **fields).level)
    assert actual == status
    assert text in explanation


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        pytest.param(readings(was_touched=False), ("idle", "no tasks"), id="idle"),
        pytest.param(UNREADABLE, ("unknown", "backlog: NOPERM"), id="unreadable"),
    ],
)
def test_unlisted_pods_are_a_gap_for_scaling_but_not_for_the_verdict(fields, status):
    level = watched().tick([], instances_complete=False, **fields).level
    assert slo_status(level) == status
    assert "Kubernetes has not listed the workers' pods" in level.missing


@pytest.mark.parametrize("was_touched", [None, False])
def test_a_queue_that_has_never_been_seen_is_named_and_not_met(was_touched):
    controller = Controller(bare_policy(slo=TARGET, backlog={"celery": ["celery", "imgs"]}))
    plan = controller.tick(bare_workers(), **empty(unseen_queues=("imgs",), was_touched=was_touched))
    status, explanation = slo_status(plan.level)
    assert status != "kept"
    assert "the queue imgs has never been seen" in explanation


def test_workers_with_metrics_do_not_meet_the_slo_beside_a_queue_that_has_never_been_seen():
    controller = Controller(policy(backlog={"list": "tasks"}, slo=TARGET))
    assert slo_status(controller.tick(workers(0.5), **empty(unseen_queues=("tasks",))).level)[0] == "unknown"


@pytest.mark.parametrize(("seconds", "status"), [(30.0, "kept"), (90.0, "over")])
def test_a_first_reading_takes_the_wait_of_the_previous_evaluation_once(seconds, status):
    controller = watched()
    controller.tick(bare_workers(), **waited(seconds, seconds + 15.0))
    first, second = (slo_status(controller.tick(bare_workers(), **readings(5)).level) for _ in range(2))
    assert (first[0], second[0]) == (status, "unknown")
    assert "from the previous evaluation" in first[1]


def test_a_first_reading_names_the_stranded_tasks_of_the_previous_evaluation():
    controller = watched()
    controller.tick(bare_workers(), **empty(stranded=3))
    status, explanation = slo_status(controller.tick(bare_workers(), **readings(prefetched=3)).level)
    assert status == "unknown"
    assert "3 tasks were taken by a worker that is gone" in explanation


def test_the_assumed_target_is_judged_and_named_as_the_default():
    plan = watched(slo={}).tick(bare_workers(), **waited(90.0, 105.0))
    assert slo_report(plan.level)["explanation"].startswith("oldest wait 90 to 105 s, default target 60 s: violated")
    assert not [hold for hold in plan.holds if hold.field.startswith("slo")]


def test_an_error_target_without_metrics_is_not_met():
    plan = watched(slo=TARGET | {"errors": "1%"}).tick(bare_workers(), **empty(was_touched=True))
    assert slo_status(plan.level) == ("unknown", "no data for error rate")


def workers(*running, rate=1.0):
    extra = [{Signal.IN_FLIGHT: count} for count in running]
    return [instance(f"m-{n}", rate=rate, latency=1.0, extra=each) for n, each in enumerate(extra)]


@pytest.mark.parametrize(
    ("fleet", "minutes", "listed", "status"),
    [
        pytest.param(workers(1.0, 1.0), 4.0, 0, "unknown", id="full"),
        pytest.param(workers(3.95, 4.0), 4.0, 0, "unknown", id="full, by the mean in flight"),
        pytest.param(workers(1.0, 1.0), 3.0, 0, "kept", id="not for long"),
        pytest.param(workers(1.0, 0.0), 4.0, 0, "kept", id="one is idle"),
        pytest.param(workers(0.8, 0.8), 4.0, 0, "kept", id="room to spare"),
        pytest.param(workers(0.0, 0.0), 4.0, 0, "kept", id="idle at every scrape"),
        pytest.param(workers(1.0, 1.0), 4.0, 3, "unknown", id="a few tasks between two fetches"),
        pytest.param(workers(1.0, 1.0), 4.0, 4, "kept", id="a short wait is visible"),
    ],
)
def test_full_workers_beside_an_empty_backlog_do_not_meet_the_slo(fleet, minutes, listed, status):
    controller = Controller(policy(backlog={"list": "tasks"}, slo=TARGET))
    actual, explanation = slo_status(controller.show(fleet, minutes, **readings(listed)).level)
    assert actual == status
    assert ("turn prefetching off" in explanation) == (status == "unknown")


@pytest.mark.parametrize(
    ("running", "status"),
    [
        pytest.param([1.0] * 7 + [0.0], "unknown", id="a scrape falls between two tasks"),
        pytest.param([1.0, 0.0], "kept", id="busy half of the time"),
        pytest.param([2.0, 3.0], "kept", id="no fixed number of slots"),
    ],
)
def test_workers_count_as_full_by_the_share_of_the_ticks(running, status):
    controller = Controller(policy(backlog={"list": "tasks"}, slo=TARGET))
    plans = [controller.tick(workers(count), **readings()) for count in islice(cycle(running), 40)]
    assert slo_status(plans[-1].level)[0] == status


@pytest.mark.parametrize(("least", "status"), [(45.0, "unknown"), (75.0, "over")])
def test_the_backlog_alone_proves_a_violation_while_the_metrics_are_missing(least, status):
    controller = Controller(policy(backlog={"list": "tasks"}, slo=TARGET))
    plan = controller.tick(bare_workers(), metrics_problem="Prometheus is down", **waited(least, least + 15.0))
    assert slo_status(plan.level)[0] == status


def test_one_long_task_is_no_hidden_backlog():
    controller = Controller(policy(backlog={"list": "tasks"}, slo=TARGET))
    controller.show(workers(1.0, rate=0.0), 10.0, **readings())
    assert slo_status(controller.tick(workers(1.0), **readings()).level)[0] == "kept"


def test_full_workers_that_are_late_still_violate_the_slo():
    controller = Controller(policy(backlog={"list": "tasks"}, slo={"latency": "100ms"}))
    assert slo_status(controller.show(workers(1.0), 4.0, **readings()).level)[0] == "over"


@pytest.mark.parametrize(
    ("fields", "summary"),
    [
        (
            readings(30, prefetched=2, running=4, scheduled=7, flow=FLOW, oldest_wait_seconds=45.0),
            (
                "32 waiting; 2 of them prefetched; the oldest for at least 45 s; 4 running; 7 not due yet; "
                "2/s arrive, 0.2/s leave"
            ),
        ),
        (readings(3, flow=TURNED_OVER), "3 waiting; at least 0.2/s arrive, at least 0.4/s leave"),
        (readings(0, flow=BacklogFlow(15.0, before=0, still_listed=0)), "0 waiting"),
        (readings(5, flow=BacklogFlow(15.0, before=5, still_listed=5)), "5 waiting; 0/s arrive, 0/s leave"),
        (readings(1200, why_only_length="equal items"), "1,200 waiting; only the length is known: equal items"),
        (UNREADABLE, "not known: NOPERM"),
    ],
    ids=["everything", "rates that may miss tasks", "empty", "stuck", "only the length", "unreadable"],
)
def test_a_backlog_is_reported_with_what_is_known_of_it(fields, summary):
    assert backlog_report(fields["backlog"])["summary"] == summary


@pytest.mark.parametrize(("flow", "rates"), [(FLOW, (0.2, 0.2)), (TURNED_OVER, (None, None))], ids=["exact", "bounds"])
def test_only_exact_rates_are_reported_as_numbers(flow, rates):
    report = backlog_report(readings(5, flow=flow)["backlog"])
    assert (report["arriving_rps"], report["leaving_rps"]) == rates


def test_a_policy_without_a_backlog_reports_none():
    assert backlog_report(NotAsked()) is None
