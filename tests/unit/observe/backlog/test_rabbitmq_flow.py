"""The flow and the wait that follow from RabbitMQ's counts."""

import pytest

from trimtab_common.policy.base import Backlog
from trimtab_controller.model.backlog import BacklogFlow
from trimtab_controller.observe.backlog.rabbitmq.api import Counters, Figures
from trimtab_controller.observe.backlog.rabbitmq.follower import BacklogFollower

UNUSED = Figures(0, 0, None, 1)


def figures(ready=0, unacknowledged=0, *, consumers=1, **counters):
    return Figures(ready, unacknowledged, Counters(**counters), consumers)


def uncounted(ready):
    return Figures(ready, 0, None, 1)


def create_follower(kind="queue", names=("tasks",)):
    return BacklogFollower(Backlog.model_validate({kind: list(names), "broker": "rabbitmq", "urlFile": "url"}))


def follow(*readings, kind="queue", every=15.0):
    """Return the view of each reading of one queue."""
    follower = create_follower(kind)
    return [follower.follow({"tasks": each}, [], 1000 + every * index) for index, each in enumerate(readings)]


@pytest.mark.parametrize(("kind", "hides_running_tasks"), [("celery", True), ("dramatiq", False), ("queue", False)])
def test_unacknowledged_messages_run_and_never_wait(kind, hides_running_tasks):
    (view,) = follow(figures(20, 8), kind=kind)
    assert (view.listed, view.prefetched, view.running, view.running_includes_prefetched) == (20, 0, 8, True)
    assert (view.hides_running_tasks, view.is_scheduled_in_workers) == (hides_running_tasks, kind == "dramatiq")


@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [
        pytest.param(figures(20, 8, ack=2), figures(25, 8, ack=7), (5, 10), id="acknowledged"),
        pytest.param(figures(20, 0), figures(20, 4), (4, 4), id="taken by a new worker"),
        pytest.param(figures(20, 8), figures(20, 5, ack=3), (0, 0), id="finished and not replaced"),
        pytest.param(figures(20, 8), figures(28, 0), (0, 8), id="returned by a worker that has left"),
        pytest.param(figures(5, 1), figures(3, 1, ack=90), (5, 3), id="more left than had waited"),
        pytest.param(figures(20), figures(2), (18, 0), id="purged"),
        pytest.param(figures(20), figures(20, deliver_no_ack=2, get_no_ack=3), (5, 5), id="removed on delivery"),
        pytest.param(UNUSED, figures(30, publish=30), (0, 30), id="first used"),
        pytest.param(figures(20, ack=9), figures(20, ack=1), None, id="restarted counter"),
        pytest.param(figures(20, ack=9), figures(0, ack=1), (20, 0), id="restarted counter, but empty"),
        pytest.param(uncounted(20), figures(20, ack=500), None, id="counter appears"),
        pytest.param(uncounted(20), uncounted(20), None, id="no counters"),
    ],
)
def test_departures_and_arrivals_follow_from_two_readings(before, now, expected):
    first, view = follow(before, now)
    assert first.flow is None
    assert (view.flow and (view.flow.departed, view.arrived)) == expected


def test_a_fast_queue_does_not_hide_a_stalled_one():
    follower = create_follower(names=("fast", "stalled"))
    follower.follow({"fast": figures(1), "stalled": figures(5)}, [], 0.0)
    view = follower.follow({"fast": figures(1, ack=100), "stalled": figures(5)}, [], 15.0)
    assert (view.flow, view.oldest_wait_seconds) == (BacklogFlow(15.0, 6, 5), 10.0)


def test_one_restarted_counter_makes_the_whole_flow_unknown():
    follower = create_follower(names=("a", "b"))
    follower.follow({"a": figures(5, ack=9), "b": figures(5)}, [], 0.0)
    view = follower.follow({"a": figures(5), "b": figures(5, ack=1)}, [], 15.0)
    assert (view.flow, view.oldest_wait_seconds) == (None, None)


def test_repeated_figures_take_no_time_and_the_next_change_covers_it():
    views = follow(*[figures(20)] * 3, figures(20, ack=12), every=2.0)
    assert [(view.flow.seconds, view.flow.departed) for view in views[1:]] == [(0, 0), (0, 0), (6, 12)]


def test_changed_figures_always_take_time():
    assert follow(figures(20), figures(20, ack=12), every=2.0)[-1].flow.seconds == 2


@pytest.mark.parametrize(("every", "seconds"), [(15.0, [15] * 6), (2.0, [0, 0, 6, 0, 0, 6])], ids=["15 s", "2 s"])
def test_time_passes_for_a_queue_that_hangs(every, seconds):
    views = follow(*[figures(20, 8)] * 7, every=every)
    assert [(view.flow.seconds, view.flow.departed) for view in views[1:]] == [(each, 0) for each in seconds]


@pytest.mark.parametrize(
    ("kind", "readings", "bounds"),
    [
        pytest.param("queue", [figures()], (0, 0), id="empty"),
        pytest.param("queue", [figures(3)], (None, None), id="first reading"),
        pytest.param("queue", [figures(3)] * 2, (10, None), id="older than the first reading"),
        pytest.param("queue", [figures(), figures(3)], (0, 20), id="new"),
        pytest.param("queue", [figures(), *[figures(3)] * 3], (25, 50), id="stayed"),
        pytest.param("queue", [figures(), figures(3), figures(3, ack=3)], (0, 20), id="replaced"),
        pytest.param("queue", [figures(), *[figures(0, 3)] * 3], (0, 0), id="running"),
        pytest.param("celery", [figures(), *[figures(0, 3)] * 3], (0, 50), id="perhaps prefetched by Celery"),
        pytest.param("celery", [figures(), figures(0, 3), figures(0, 3, ack=3)], (0, 20), id="started by Celery"),
        pytest.param("queue", [figures(), figures(3, ack=9), figures(3)], (None, 35), id="restarted counter"),
        pytest.param("queue", [figures(deliver_no_ack=5)], (0, None), id="auto-ack"),
    ],
)
def test_the_bounds_of_the_wait_allow_for_the_lag_of_the_statistics(kind, readings, bounds):
    view = follow(*readings, kind=kind)[-1]
    assert (view.oldest_wait_seconds, view.max_wait_seconds) == bounds


@pytest.mark.parametrize(
    ("readings", "was_touched"),
    [
        pytest.param([figures()], None, id="first reading"),
        pytest.param([figures(ack=1)] * 2, False, id="idle"),
        pytest.param([UNUSED] * 2, False, id="never used"),
        pytest.param([figures(), figures(consumers=2)], False, id="a new worker"),
        pytest.param([figures(), figures(ack=1)], True, id="a task came and went"),
        pytest.param([figures(), figures(publish=1)], True, id="a task was rejected"),
        pytest.param([uncounted(1), UNUSED], True, id="emptied without counters"),
        pytest.param([uncounted(1), UNUSED, UNUSED], None, id="used without counters"),
    ],
)
def test_the_counters_show_whether_a_task_has_passed(readings, was_touched):
    assert follow(*readings)[-1].was_touched is was_touched


def test_a_used_queue_without_counters_has_only_a_length_until_they_appear():
    views = follow(UNUSED, uncounted(3), UNUSED, figures(ack=3))
    assert ["rates_mode" in view.why_only_length for view in views] == [False, True, True, False]
    assert [view.flow is None for view in views] == [True, True, True, False]


@pytest.mark.parametrize(("ack", "is_hidden"), [(0, True), (900, False)], ids=["by the workers", "by a person"])
def test_auto_acknowledgement_hides_the_running_tasks(ack, is_hidden):
    (view,) = follow(figures(ack=ack, get_no_ack=5))
    assert ("auto-ack" in view.why_running_unknown) is is_hidden


def test_delayed_messages_do_not_wait_but_need_a_worker():
    follower = create_follower("dramatiq")
    follower.follow({"tasks": figures()}, [figures()], 0.0)
    view = follower.follow({"tasks": figures()}, [figures(2, 5)], 15.0)
    assert (view.waiting, view.running, view.scheduled, view.awaiting_worker, view.was_touched) == (0, 0, 7, 7, True)
