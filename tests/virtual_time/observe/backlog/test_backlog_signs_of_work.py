"""The signs of work that a sleep depends on: touched lists, and Celery's heartbeats."""

from dataclasses import replace

import pytest
from support.backlog_reading import HEARTBEATS, START, URGENT, celery_task, heartbeat, prefetch

from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.snapshot import Instance
from trimtab_controller.observe.backlog.redis import heartbeats, with_running_tasks


@pytest.mark.parametrize("key", ["celery", URGENT])
def test_a_task_that_came_and_went_touches_one_reading(broker, follow, key):
    ticks = follow(celery="celery", sleeps=True)
    assert [ticks.view().was_touched for _ in range(2)] == [None, False]
    broker.lpush(key, "task")
    broker.rpop(key)
    assert [ticks.view().was_touched for _ in range(2)] == [True, False]


def test_a_lost_connection_counts_as_a_touch_until_the_lists_are_watched_again(broker, follow):
    ticks = follow(list="tasks", sleeps=True)
    ticks.view()
    broker.client_kill_filter(_type="normal", skipme=True)
    assert [ticks.view().was_touched for _ in range(3)] == [True, True, False]


def test_a_countdown_that_starts_in_its_worker_counts_as_a_touch(broker, follow):
    prefetch(broker, celery_task(START + 14))
    ticks = follow(celery="celery", sleeps=True)
    ticks.view()
    broker.delete("unacked")
    assert ticks.view().was_touched is True


def test_a_policy_that_never_sleeps_neither_watches_nor_listens(broker, follow):
    ticks = follow(celery="celery")
    ticks.read()
    queue = ticks.read()
    assert (queue.backlog.was_touched, queue.heartbeats) == (None, None)
    assert not {"cmdstat_watch", "cmdstat_subscribe"} & broker.info("commandstats").keys()


def test_the_latest_heartbeat_of_each_worker_counts_while_it_is_recent(broker, follow):
    ticks = follow(celery="celery", sleeps=True)
    assert ticks.read().heartbeats == {}
    for junk in ("", "[]", '{"body": "e30="}'):
        broker.publish(HEARTBEATS, junk)
    heartbeat(broker, "celery@a", 0)
    heartbeat(broker, "celery@a", 2)
    heartbeat(broker, "celery@b", 0)
    assert ticks.read().heartbeats == {"celery@a": 2, "celery@b": 0}
    assert ticks.read(after=1).heartbeats == {"celery@a": 2, "celery@b": 0}
    assert ticks.read().heartbeats == {}


def test_heartbeats_come_from_the_database_and_prefix_of_the_queue(broker, virtual_redis, follow):
    ticks = follow(celery="celery", prefix="shop:", url=virtual_redis.url.replace("/0", "/2"), sleeps=True)
    ticks.read()
    heartbeat(broker, "celery@other", 1)
    heartbeat(broker, "celery@a", 1, "shop:/2.celeryev/worker.heartbeat")
    assert ticks.read().heartbeats == {"celery@a": 1}


@pytest.mark.parametrize("fault", ["lost", "flooded"])
def test_no_heartbeat_counts_if_later_ones_may_have_been_missed(broker, follow, monkeypatch, fault):
    monkeypatch.setattr(heartbeats, "MAX_MESSAGES", 2)
    ticks = follow(celery="celery", sleeps=True)
    ticks.read()
    heartbeat(broker, "celery@a", 0)
    if fault == "lost":
        broker.client_kill_filter(_type="pubsub")
    else:
        heartbeat(broker, "celery@a", 0)
    assert [ticks.read().heartbeats for _ in range(2)] == [{}, {}]
    heartbeat(broker, "celery@a", 1)
    assert ticks.read().heartbeats == {"celery@a": 1}


def test_only_the_workers_in_the_service_s_pods_count():
    ready = Instance("10.0.0.1", None, {}, ready=True, pod="a")
    pods = [ready, replace(ready, pod="b"), replace(ready, pod="old", terminating=True), replace(ready, pod="silent")]
    reports = {"w1@a": 1, "w2@a": 0, "celery@b.workers.svc": 2, "celery@old": 4, "celery@ab": 8}
    view = with_running_tasks(BacklogView(0), reports, pods)
    assert (view.running, view.reporting_workers) == (7, 2)
    view = with_running_tasks(BacklogView(0), {"celery@other": 0}, pods)
    assert (view.running, view.reporting_workers) == (None, 0)
