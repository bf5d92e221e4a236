"""The signs of work beside the counts: touched lists, declarations, and Celery's heartbeats."""

import pytest
from support.backlog_reading import (
    HEARTBEATS,
    ONLINE,
    START,
    TICK_SECONDS,
    URGENT,
    backlog_policy,
    bind,
    celery_task,
    delay,
    heartbeat,
    prefetch,
)
from support.eventually import PATIENCE_SECONDS

from trimtab_common.deadline import Deadline
from trimtab_controller.model.worker_reports import Heartbeat
from trimtab_controller.observe.backlog.redis import heartbeats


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


def test_a_policy_that_never_sleeps_listens_and_does_not_watch_a_seen_queue(broker, follow):
    bind(broker, "celery")
    ticks = follow(celery="celery")
    ticks.read()
    heartbeat(broker, "celery@a", 1, processed=7)
    queue = ticks.read()
    assert (queue.backlog.was_touched, queue.workers.heartbeats) == (None, {"celery@a": Heartbeat(1, 7, ticks.at)})
    assert "cmdstat_watch" not in broker.info("commandstats")


def test_a_reader_that_does_not_watch_keeps_no_connection(broker, follow):
    assert follow(celery="celery", sleeps=True, watches=False).running() is None
    assert not {"cmdstat_watch", "cmdstat_subscribe"} & broker.info("commandstats").keys()


def test_a_worker_s_announcement_counts_as_a_heartbeat(broker, follow):
    ticks = follow(celery="celery")
    ticks.read()
    heartbeat(broker, "celery@a", 0, ONLINE)
    assert ticks.running() == {"celery@a": 0}


def test_one_tick_receives_heartbeats_only_once(broker, follow):
    ticks = follow(celery="celery")
    ticks.read()
    heartbeat(broker, "celery@a", 0)
    assert [ticks.running(after=0), ticks.running()] == [{}, {"celery@a": 0}]


def test_policies_share_one_subscription_until_the_last_is_removed(broker, follow):
    reader = follow(celery="celery").reader
    policies = [backlog_policy({"celery": name}, name=name) for name in ("first", "second", "third")]

    def read(tick):
        reader.start(policies, START + tick * TICK_SECONDS)
        queues = reader.results(policies, Deadline.after(PATIENCE_SECONDS)).values()
        return [list(queue.workers.heartbeats) for queue in queues]

    read(0)
    assert broker.publish(HEARTBEATS, "") == 1
    heartbeat(broker, "celery@a", 1)
    assert read(1) == [["celery@a"]] * 3
    heartbeat(broker, "celery@b", 1)
    del policies[0]
    reader.retain_only([policy.key for policy in policies])
    assert read(2) == [["celery@b"]] * 2
    reader.retain_only(())
    broker.ping()  # Redis has then noticed the closed connection
    assert broker.publish(HEARTBEATS, "") == 0


def test_the_latest_heartbeat_of_each_worker_counts_while_it_is_recent(broker, follow):
    ticks = follow(celery="celery", sleeps=True)
    assert ticks.running() == {}
    for junk in ("", "[]", '{"body": "e30="}'):
        broker.publish(HEARTBEATS, junk)
    heartbeat(broker, "celery@a", 0)
    heartbeat(broker, "celery@a", 2)
    heartbeat(broker, "celery@b", 0)
    assert ticks.running() == {"celery@a": 2, "celery@b": 0}
    assert ticks.running(after=1) == {"celery@a": 2, "celery@b": 0}
    assert ticks.running() == {}


def test_heartbeats_come_from_the_database_and_prefix_of_the_queue(broker, virtual_redis, follow):
    ticks = follow(celery="celery", prefix="shop:", url=virtual_redis.url.replace("/0", "/2"), sleeps=True)
    ticks.read()
    heartbeat(broker, "celery@other", 1)
    heartbeat(broker, "celery@a", 1, "shop:/2.celeryev/worker.heartbeat")
    assert ticks.running() == {"celery@a": 1}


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
    assert [ticks.running() for _ in range(2)] == [{}, {}]
    heartbeat(broker, "celery@a", 1)
    assert ticks.running() == {"celery@a": 1}


@pytest.mark.parametrize(
    ("kind", "show"),
    [
        pytest.param("list", lambda broker: broker.rpush("q", "task"), id="a listed task"),
        pytest.param("celery", lambda broker: broker.rpush("q\x06\x165", "task"), id="a task with a priority"),
        pytest.param("celery", lambda broker: prefetch(broker, celery_task(), queue="q"), id="a prefetched task"),
        pytest.param("celery", lambda broker: bind(broker, "q"), id="a binding"),
        pytest.param("celery", lambda broker: bind(broker, "q", exchange="celery"), id="on the default exchange"),
        pytest.param("rq", lambda broker: broker.sadd("rq:workers:q", "worker"), id="a worker"),
        pytest.param("rq", lambda broker: broker.sadd("rq:queues", "rq:queue:q"), id="a registration"),
        pytest.param("rq", lambda broker: broker.zadd("rq:scheduled:q", {"job": START * 2}), id="a scheduled job"),
        pytest.param("rq", lambda broker: broker.zadd("rq:wip:q", {"job": 1}), id="an abandoned job"),
        pytest.param("dramatiq", lambda broker: broker.hset("dramatiq:q.msgs", "id", "{}"), id="a running message"),
        pytest.param("dramatiq", lambda broker: delay(broker, START * 2, key="dramatiq:q.DQ"), id="a delayed message"),
    ],
)
def test_one_sign_of_use_makes_its_queue_seen_for_good(broker, follow, kind, show):
    ticks = follow(**{kind: ["q", "typo"]}, watches=False)
    assert ticks.view().unseen_queues == ("q", "typo")
    show(broker)
    assert ticks.view().unseen_queues == ("typo",)
    broker.flushall()
    assert ticks.view().unseen_queues == ("typo",)


def test_an_exchange_with_the_name_of_the_queue_does_not_declare_it(broker, follow):
    bind(broker, "other-tasks", exchange="tasks")
    assert follow(celery="tasks").view().unseen_queues == ("tasks",)


def test_a_list_that_is_empty_at_every_reading_is_seen_by_a_passing_task(broker, follow):
    ticks = follow(list=["rq:queue:fast", "rq:queue:typo"])
    ticks.view()
    broker.rpush("rq:queue:fast", "task")
    broker.lpop("rq:queue:fast")
    view = ticks.view()
    assert (view.unseen_queues, view.was_touched) == (("rq:queue:typo",), None)


def test_a_lost_connection_does_not_make_a_queue_seen(broker, follow):
    ticks = follow(list="typo")
    ticks.view()
    broker.client_kill_filter(_type="normal", skipme=True)
    assert [ticks.view().unseen_queues for _ in range(3)] == [("typo",)] * 3
