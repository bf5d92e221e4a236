"""Every task that could run counts, under whichever key its framework keeps it."""

from datetime import timedelta, timezone

import pytest
from pydantic import ValidationError
from support.backlog_reading import START, URGENT, backlog_policy, bind, celery_task, delay, ids, prefetch

from trimtab_controller.model.snapshot import Known, QueueView, Unknown
from trimtab_controller.observe.backlog.redis import follower


@pytest.mark.parametrize(
    ("backlog", "keys"),
    [
        ({"celery": "celery"}, ["celery", URGENT, "celery\x06\x166", "celery\x06\x169"]),
        ({"celery": ["a", "b", "a"], "prefix": "shop:"}, ["shop:a", "shop:b\x06\x163"]),
        ({"rq": ["high", "low"]}, ["rq:queue:high", "rq:queue:low"]),
        ({"rq": "default", "prefix": "shop"}, ["shop:queue:default"]),
        ({"dramatiq": "default"}, ["dramatiq:default", "dramatiq:default.DQ"]),
        ({"dramatiq": "default", "prefix": "shop"}, ["shop:default"]),
        ({"list": "celery"}, ["celery", URGENT]),
        ({"list": "dramatiq:default"}, ["dramatiq:default.DQ"]),
        ({"list": ["tasks", "{images}"]}, ["tasks", "{images}\x06\x169"]),
    ],
)
@pytest.mark.parametrize("text", [True, False])
def test_each_list_counts_as_demand_and_wakes_the_service(broker, follow, backlog, keys, text):
    ticks = follow(**backlog, text=text)
    for key in keys:
        assert ticks.reader.with_waiting_jobs([ticks.policy]) == set()
        broker.rpush(key, *ids(3))
        assert ticks.read().jobs == Known(QueueView(3, 0, in_list=3))
        assert ticks.reader.with_waiting_jobs([ticks.policy]) == {ticks.policy.key}
        broker.delete(key)


@pytest.mark.parametrize(
    ("backlog", "message"),
    [
        ({}, "exactly one"),
        ({"celery": "a", "rq": "b"}, "exactly one"),
        ({"celery": []}, "at least 1"),
        ({"list": "a", "prefix": "b"}, "prefix"),
    ],
)
def test_a_backlog_names_queues_of_one_kind(backlog, message):
    with pytest.raises(ValidationError, match=message):
        backlog_policy(backlog)


@pytest.mark.parametrize(
    ("backlog", "prefix"),
    [
        pytest.param({"rq": "default"}, "rq", id="named"),
        pytest.param({"list": "rq:queue:default"}, "rq", id="recognized"),
        pytest.param({"rq": "default", "prefix": "shop"}, "shop", id="with a prefix"),
    ],
)
def test_rq_jobs_count_once_they_are_due_and_run_until_they_are_abandoned(broker, follow, backlog, prefix):
    broker.zadd(f"{prefix}:scheduled:default", {"due": START - 60, "soon": START + 10, "late": START + 600})
    broker.zadd(f"{prefix}:wip:default", {"abandoned": START - 1, "running": START, "also running": START + 60})
    ticks = follow(**backlog)
    view = ticks.view()
    assert (view.listed, view.scheduled, view.running) == (1, 2, 2)
    assert (view.stranded, view.awaiting_worker) == (1, 3)
    view = ticks.view()
    assert (view.listed, view.arrived, view.flow.departed, view.oldest_wait_seconds) == (2, 1, 0, 15.0)
    broker.zrem(f"{prefix}:scheduled:default", "due")
    broker.zadd(f"{prefix}:scheduled:default", {"new": ticks.at + 1})
    assert ticks.flow() == (1, 1)


def test_dramatiq_messages_count_once_they_are_due_even_if_a_worker_holds_them(broker, follow):
    delay(broker, START - 1, START + 10, START + 600)
    ticks = follow(dramatiq="default")
    view = ticks.view()
    assert (view.listed, view.scheduled) == (1, 2)
    broker.delete("dramatiq:default.DQ")
    view = ticks.view()
    assert (view.listed, view.scheduled) == (2, 1)


def test_dramatiq_messages_that_have_left_the_list_run(broker, follow):
    broker.hset("dramatiq:default.msgs", mapping=dict.fromkeys("abc", "{}"))
    broker.rpush("dramatiq:default", "c")
    view = follow(dramatiq="default").view()
    assert (view.running, view.awaiting_worker, view.stranded) == (2, 2, 0)


@pytest.mark.parametrize(
    ("backlog", "traits"),
    [
        pytest.param({"celery": "q"}, {"is_scheduled_in_workers"}, id="celery"),
        pytest.param({"list": "celery"}, {"is_scheduled_in_workers"}, id="celery as a list"),
        pytest.param({"rq": "q"}, set(), id="rq"),
        pytest.param({"list": "rq:queue:q"}, set(), id="rq as a list"),
        pytest.param({"dramatiq": "q"}, {"running_includes_prefetched"}, id="dramatiq"),
        pytest.param({"list": "q"}, {"hides_running_tasks"}, id="plain list"),
    ],
)
def test_a_reading_states_what_its_kind_of_queue_shows(follow, backlog, traits):
    view = follow(**backlog).view()
    names = ("is_scheduled_in_workers", "running_includes_prefetched", "hides_running_tasks", "why_running_unknown")
    assert {name for name in names if getattr(view, name)} == traits


@pytest.mark.parametrize(
    ("backlog", "consumers"),
    [
        pytest.param({"rq": ["high", "low"]}, 3, id="a worker of two queues counts once"),
        pytest.param({"rq": "other"}, 0, id="no worker"),
        pytest.param({"list": ["rq:queue:high", "tasks"]}, None, id="a queue does not count them"),
    ],
)
def test_rq_workers_are_counted(broker, follow, backlog, consumers):
    broker.sadd("rq:workers:high", "a", "b")
    broker.sadd("rq:workers:low", "a", "b", "c")
    assert follow(**backlog).read().workers.consumers == consumers


def test_running_tasks_are_unknown_unless_every_queue_shows_them(follow):
    assert follow(list=["rq:queue:default", "tasks"]).view().running is None


@pytest.mark.parametrize("backlog", [{"celery": "celery"}, {"list": "celery"}])
def test_celery_prefetch_counts_without_countdowns_and_other_queues(broker, follow, backlog):
    east = timezone(timedelta(hours=9))
    prefetch(broker, celery_task(), celery_task(START - 1, east), celery_task(START + 10, east))
    prefetch(broker, celery_task(), queue="not-celery")
    ticks = follow(**backlog)
    queue = ticks.read()
    assert (queue.backlog.prefetched, queue.backlog.scheduled, queue.jobs.value.depth) == (2, 1, 2)
    assert ticks.view().prefetched == 3


def test_a_list_of_countdowns_is_no_demand_until_one_is_due(broker, follow):
    broker.lpush("celery", celery_task(START + 10), celery_task(START + 600))
    ticks = follow(celery="celery")
    view = ticks.view()
    assert (view.listed, view.scheduled) == (0, 2)
    assert ticks.view().listed > 0


def test_a_countdown_does_not_hide_a_task_behind_it(broker, follow):
    broker.lpush("celery", celery_task(), celery_task(START + 600))
    assert follow(celery="celery").view().listed > 0


def test_a_hash_beyond_the_budget_is_sampled_until_its_due_task_is_found(broker, follow, monkeypatch):
    monkeypatch.setattr(follower, "DUE_TIMES_BUDGET_BYTES", 100_000)
    delay(broker, START - 1, *[START + 3600] * 999)
    ticks = follow(dramatiq="default")
    views = [ticks.view() for _ in range(12)]
    assert all(1000 <= view.listed + view.scheduled <= 1001 for view in views)
    assert {view.listed for view in views} == {0, 1}


def test_a_sample_with_many_due_tasks_gives_most_of_them_and_never_more(broker, follow, monkeypatch):
    monkeypatch.setattr(follower, "DUE_TIMES_BUDGET_BYTES", 300_000)
    delay(broker, *[START - 1, START + 3600] * 1000)
    assert 600 < follow(dramatiq="default").view().listed < 1080  # Redis' random order decides the sample


def test_different_samples_of_prefetched_tasks_are_no_departures(broker, follow, monkeypatch):
    monkeypatch.setattr(follower, "DUE_TIMES_BUDGET_BYTES", 100_000)
    prefetch(broker, *(celery_task() for _ in range(1000)))
    ticks = follow(celery="celery")
    assert ticks.view().prefetched == 1000
    assert ticks.flow() == (0, 0)
    broker.hdel("unacked", *broker.hkeys("unacked")[10:])
    assert ticks.flow() == (0, 990)


@pytest.mark.parametrize(
    ("backlog", "key", "advice"),
    [
        ({"list": "default"}, "rq:queue:default", '{rq: "default"}'),
        ({"rq": "default"}, "dramatiq:default", '{dramatiq: "default"}'),
        ({"rq": "rq:queue:default"}, "rq:queue:default", '{rq: "default"}'),
        ({"celery": "celery"}, "shop:celery", '{celery: "celery", prefix: "shop:"}'),
        ({"dramatiq": "default"}, "shop:default", '{dramatiq: "default", prefix: "shop"}'),
        ({"rq": "default"}, "shop:queue:default", '{rq: "default", prefix: "shop"}'),
        ({"rq": "default"}, "shop:default", '{list: "shop:default"}'),
        ({"list": "[tasks]"}, "shop:[tasks]", '{list: "shop:[tasks]"}'),
    ],
)
def test_a_wrong_framework_or_prefix_gets_the_likely_key(broker, follow, backlog, key, advice):
    broker.rpush(key, "task")
    assert f"use `backlog: {advice}`" in follow(**backlog).read().warnings["backlog key"]


def test_a_wrong_database_is_named_until_the_queue_has_had_a_task(broker, virtual_redis, follow):
    with virtual_redis.client(db=3) as other:
        other.rpush("celery", "task")
    ticks = follow(celery="celery")
    assert 'database 3 has the list "celery"' in ticks.read().warnings["backlog key"]
    broker.rpush("celery", "task")
    assert ticks.read().warnings == {}
    broker.delete("celery")
    assert ticks.read(after=600).warnings == {}


def test_an_empty_queue_that_its_workers_have_declared_is_not_doubted(broker, follow):
    bind(broker, "celery")
    broker.rpush("shop:celery", "task")
    assert follow(celery="celery").read().warnings == {}


def test_a_key_of_another_type_is_unknown_and_gets_the_likely_key(broker, follow):
    broker.hset("dramatiq:default.msgs", "id", "{}")
    broker.rpush("dramatiq:default", "id")
    queue = follow(list="dramatiq:default.msgs").read()
    assert (type(queue.jobs), queue.backlog) == (Unknown, None)
    assert 'the key "dramatiq:default.msgs" is not a list' in queue.problem
    assert '{dramatiq: "default"}' in queue.problem


def test_a_key_of_another_type_without_a_likely_key_gets_general_advice(broker, follow):
    broker.xadd("tasks", {"task": "a"})
    problem = follow(list="tasks").read().problem
    assert ("is not a list; name the list" in problem, "WRONGTYPE" in problem) == (True, False)


def test_the_search_for_a_key_is_rare_and_bounded(broker, follow):
    broker.mset(dict.fromkeys(ids(10_000), ""))
    ticks = follow(list="tasks")
    for _ in range(20):
        ticks.read()
    ticks.reader.with_waiting_jobs([ticks.policy])
    assert broker.info("commandstats")["cmdstat_scan"]["calls"] == 4
    broker.rpush("rq:queue:tasks", "task")
    assert "backlog key" in ticks.read().warnings
