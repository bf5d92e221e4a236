"""Arrivals, departures and the oldest wait come from Redis alone, or are unknown."""

import random
import socket

import pytest
from support.backlog_reading import START, URGENT, backlog_policy, bind, celery_task, ids, prefetch

from trimtab_controller.model.backlog import BacklogFlow
from trimtab_controller.observe.backlog.redis.broker import Broker


@pytest.mark.parametrize(("push", "pop"), [("lpush", "rpop"), ("rpush", "lpop")])
def test_the_flow_is_exact_in_either_direction(broker, follow, push, pop):
    rng = random.Random(1)
    ticks = follow(list="tasks")
    assert ticks.view().flow is None
    for _ in range(60):
        length = broker.llen("tasks")
        arrived = rng.choice([0, 1, 5, 40, 150])
        departed = min(rng.choice([0, 1, 5, 40, 300]), length)
        if departed:
            getattr(broker, pop)("tasks", departed)
        if arrived:
            getattr(broker, push)("tasks", *ids(arrived))
        assert ticks.flow() == (arrived, departed)


def test_the_oldest_wait_is_that_of_the_oldest_task_that_is_left(broker, follow):
    ticks = follow(list="tasks")
    waits = []
    for departed in (0, 0, 1, 1, 6):
        broker.ltrim("tasks", departed, -1)
        broker.rpush("tasks", *ids(2))
        waits.append(ticks.view().oldest_wait_seconds)
    assert waits == [None, 15.0, 30.0, 30.0, 0.0]


def test_urgent_tasks_do_not_hide_the_wait_of_others(broker, follow):
    ticks = follow(celery="celery")
    broker.lpush("celery", *ids(2))
    broker.lpush(URGENT, *ids(3))
    ticks.view()
    broker.delete(URGENT)
    view = ticks.view()
    assert (view.flow, view.oldest_wait_seconds) == (BacklogFlow(15.0, 5, 2), 15.0)


def test_a_task_that_a_worker_has_prefetched_still_waits(broker, follow):
    ticks = follow(celery="celery")
    started, _ = prefetch(broker, celery_task(), celery_task())
    broker.lpush("celery", *(celery_task() for _ in range(5)))
    ticks.view()
    broker.hdel("unacked", started)
    prefetch(broker, broker.rpop("celery"))
    assert ticks.view().flow == BacklogFlow(15.0, before=7, still_listed=4, still_prefetched=2)


def test_a_new_task_in_the_prefetch_is_an_arrival_if_the_list_has_drained(broker, follow):
    ticks = follow(celery="celery")
    broker.lpush("celery", celery_task())
    ticks.view()
    broker.delete("celery")
    prefetch(broker, celery_task())
    assert ticks.flow() == (1, 1)
    assert ticks.view().oldest_wait_seconds == 15.0


def test_tasks_that_a_stopping_worker_returns_do_not_make_a_queue_a_stack(broker, follow):
    ticks = follow(list="tasks")
    broker.lpush("tasks", *ids(100))
    ticks.view()
    broker.lpush("tasks", *ids(5))
    broker.rpop("tasks", 5)
    ticks.view()
    broker.rpush("tasks", *ids(40))
    assert ticks.flow() == (40, 0)
    broker.lpush("tasks", *ids(5))
    broker.rpush("tasks", *ids(40))
    assert ticks.flow() == (45, 0)


@pytest.mark.parametrize("steps", [[(2, 5)], [(0, 5), (3, 0)]], ids=["growing", "in turns"])
def test_a_stack_has_only_a_length(broker, follow, steps):
    ticks = follow(list="tasks")
    broker.lpush("tasks", *ids(50))
    view = ticks.view()
    for popped, pushed in steps:
        broker.ltrim("tasks", popped, -1)
        for item in ids(pushed):
            broker.lpush("tasks", item)
        view = ticks.view()
    assert (view.listed, view.flow, view.oldest_wait_seconds) == (broker.llen("tasks"), None, None)
    assert "stack" in view.why_only_length


def test_equal_items_have_only_a_length_for_some_time(broker, follow):
    ticks = follow(list="tasks")
    broker.rpush("tasks", "run", "run")
    ticks.view()
    broker.lpop("tasks")
    view = ticks.view()
    assert (view.listed, view.flow, "equal items" in view.why_only_length) == (1, None, True)
    assert ticks.view(after=600).why_only_length == ""


def test_large_items_are_told_apart_by_their_ends(broker, follow):
    ticks = follow(list="tasks")
    broker.rpush("tasks", *("x" * 600_000 + name for name in "abc"))
    ticks.view()
    broker.lpop("tasks")
    assert ticks.flow() == (0, 1)


def test_a_search_beyond_the_budget_ends_as_unknown_for_one_reading(broker, follow):
    ticks = follow(list="tasks")
    broker.rpush("tasks", *range(20_000))
    ticks.view()
    broker.ltrim("tasks", 15_000, -1)
    broker.rpush("tasks", *range(20_000, 35_000))
    broker.config_resetstat()
    view = ticks.view()
    assert (view.flow, "may search" in view.why_only_length) == (None, True)
    assert broker.info("commandstats")["cmdstat_lindex"]["calls"] < 400
    assert ticks.flow() == (0, 0)


def test_a_read_between_ticks_disturbs_neither_the_flow_nor_the_touches(broker, follow):
    ticks = follow(list="tasks", sleeps=True)
    broker.rpush("tasks", *ids(3))
    ticks.view()
    broker.lpop("tasks")
    broker.config_resetstat()
    ticks.reader.with_waiting_jobs([ticks.policy])
    assert not {"cmdstat_eval_ro", "cmdstat_watch"} & broker.info("commandstats").keys()
    view = ticks.view()
    assert (view.flow, view.was_touched) == (BacklogFlow(15.0, 3, 2), True)


def test_the_flow_starts_again_for_other_queues_and_for_a_policy_that_was_removed(follow):
    ticks = follow(list="tasks")
    ticks.view()
    ticks.policy = backlog_policy({"list": "images"})
    assert [ticks.view().flow is None for _ in range(2)] == [True, False]
    ticks.reader.retain_only(())
    assert ticks.view().flow is None


def test_an_outage_makes_the_backlog_unknown(virtual_redis, follow):
    ticks = follow(list="tasks")
    ticks.view()
    virtual_redis.kill()
    queue = ticks.read()
    assert (queue.backlog, "cannot read the Redis list tasks" in queue.problem) == (None, True)


def test_a_replica_without_its_primary_is_unknown(virtual_redis, broker, follow, request):
    request.addfinalizer(virtual_redis.kill)  # or later tests would find a Redis that remembers a failover
    ticks = follow(list="tasks")
    with socket.socket() as stopped_primary:
        stopped_primary.bind(("127.0.0.1", 0))
        broker.replicaof(*stopped_primary.getsockname())
        try:
            queue = ticks.read()
        finally:
            broker.replicaof("NO", "ONE")
    assert (queue.backlog, "a replica that has lost its primary" in queue.problem) == (None, True)
    assert ticks.view().listed == 0


def test_an_idle_declared_queue_costs_few_commands(broker, follow):
    bind(broker, "celery")
    ticks = follow(celery="celery")
    ticks.read()
    broker.config_resetstat()
    ticks.read()
    assert sum(each["calls"] for each in broker.info("commandstats").values()) <= 16


def test_nothing_is_written_and_no_content_leaves_redis(broker, follow, monkeypatch):
    broker.lpush("celery", celery_task(START + 60), celery_task(START + 60))
    prefetch(broker, celery_task())
    replies = []
    run = Broker.run
    monkeypatch.setattr(Broker, "run", lambda *arguments: replies.append(run(*arguments)) or replies[-1])
    changes = broker.info("persistence")["rdb_changes_since_last_save"]
    ticks = follow(celery="celery", sleeps=True)
    assert [ticks.view().prefetched for _ in range(2)] == [1, 1]
    assert broker.info("persistence")["rdb_changes_since_last_save"] == changes
    assert "c2VjcmV0" not in str(replies)
