"""Arrivals, departures and the oldest wait come from Redis alone, or are unknown."""

import random
import re
from pathlib import Path

import pytest
from support.backlog_reading import START, URGENT, backlog_policy, celery_task, delay, ids, prefetch

from trimtab_controller.model.backlog import BacklogFlow
from trimtab_controller.observe.backlog.redis.broker import Broker
from trimtab_controller.observe.backlog.redis.keys import build_keys, describe_acl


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


def test_an_acl_for_the_length_alone_keeps_working_and_the_advised_one_gives_the_rest(broker, follow, user_url):
    broker.lpush("celery", *ids(3))
    ticks = follow(list="celery", sleeps=True, redis_url=user_url("(%R~celery +llen)"))
    ticks.read()
    queue = ticks.read()
    assert (queue.problem, queue.backlog.listed, queue.backlog.flow, queue.backlog.was_touched) == (None, 3, None, None)
    assert "refuses" in queue.backlog.why_only_length
    user_url(advised_acl(queue))
    assert ticks.view().flow is None
    queue = ticks.read()
    assert (queue.warnings, queue.backlog.flow, queue.backlog.was_touched) == ({}, BacklogFlow(15.0, 3, 3), False)


def advised_acl(queue):
    return re.search(r"\(%R~.*\)$", queue.warnings["backlog access"])[0]


@pytest.mark.parametrize(
    ("kind", "key"), [("celery", "q"), ("rq", "rq:queue:q"), ("dramatiq", "dramatiq:q"), ("list", "q")]
)
def test_the_advised_acl_allows_every_read(broker, follow, user_url, kind, key):
    ticks = follow(**{kind: "q"}, sleeps=True, redis_url=user_url(f"(%R~{key} +llen)"))
    user_url(advised_acl(ticks.read()))
    broker.lpush(key, celery_task(START))
    prefetch(broker, celery_task(), queue="q")
    delay(broker, START, key="dramatiq:q.DQ")
    assert ticks.read().warnings == {}


@pytest.mark.parametrize("queue", [("celery", "celery"), ("rq", "default"), ("dramatiq", "default"), ("list", "tasks")])
def test_the_manual_shows_the_advised_acl(queue):
    manual = (Path(__file__).parents[4] / "docs/security.md").read_text()
    assert describe_acl([build_keys(*queue)], sleeps=True) in manual


def test_a_plain_list_needs_no_access_to_priority_lists(follow, user_url):
    url = user_url("(%R~tasks +llen +lindex +eval_ro +watch +multi +exec)")
    assert follow(list="tasks", sleeps=True, redis_url=url).read().warnings == {}


def test_an_outage_makes_the_backlog_unknown(virtual_redis, follow):
    ticks = follow(list="tasks")
    ticks.view()
    virtual_redis.kill()
    queue = ticks.read()
    assert (queue.backlog, "cannot read the Redis list tasks" in queue.problem) == (None, True)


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
