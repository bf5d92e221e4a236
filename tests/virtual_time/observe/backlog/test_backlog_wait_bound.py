"""The upper bound of the oldest wait holds wherever a task has waited, or is unknown."""

import pytest
from support.backlog_reading import START, celery_task, prefetch

from trimtab_controller.observe.backlog.redis import follower


@pytest.mark.parametrize("kind", ["celery", "rq", "dramatiq", "list"])
def test_the_bound_is_zero_at_a_first_reading_without_tasks(follow, kind):
    assert follow(**{kind: "q"}).view().max_wait_seconds == 0.0


def test_the_bound_is_unknown_until_the_tasks_of_the_first_reading_have_left(broker, follow):
    broker.rpush("tasks", "old")
    ticks = follow(list="tasks")
    assert ticks.view().max_wait_seconds is None
    broker.rpush("tasks", "new")
    assert ticks.view().max_wait_seconds is None
    broker.lpop("tasks")
    view = ticks.view()
    assert (view.oldest_wait_seconds, view.max_wait_seconds) == (15.0, 30.0)


def test_a_prefetched_task_keeps_its_wait_in_the_list(broker, follow):
    ticks = follow(celery="celery")
    ticks.view()
    broker.lpush("celery", celery_task())
    assert [ticks.view().max_wait_seconds for _ in range(2)] == [15.0, 30.0]
    prefetch(broker, broker.rpop("celery"))
    assert [ticks.view().max_wait_seconds for _ in range(2)] == [45.0, 60.0]


def test_a_prefetched_task_of_unknown_age_keeps_the_bound_unknown(broker, follow):
    broker.lpush("celery", celery_task())
    ticks = follow(celery="celery")
    ticks.view()
    prefetch(broker, broker.rpop("celery"))
    assert ticks.view().max_wait_seconds is None


def test_a_prefetched_task_takes_no_wait_from_a_list_that_no_task_has_left(broker, follow):
    broker.lpush("celery", celery_task())
    ticks = follow(celery="celery")
    ticks.view()
    prefetch(broker, celery_task())
    ticks.view()
    broker.delete("celery")
    assert ticks.view().max_wait_seconds == 30.0


@pytest.mark.parametrize("scripts", ["+eval_ro", "-eval_ro"], ids=["followed", "only counted"])
def test_a_due_job_keeps_its_wait_when_it_is_moved_to_the_list(broker, follow, user_url, scripts):
    broker.zadd("rq:scheduled:default", {"job": START + 1})
    ticks = follow(rq="default", redis_url=user_url("~rq:*", "+@read", scripts))
    assert [ticks.view().max_wait_seconds for _ in range(3)] == [0.0, 15.0, 30.0]
    broker.delete("rq:scheduled:default")
    broker.rpush("rq:queue:default", "job")
    assert ticks.view().max_wait_seconds == 45.0


def test_a_delayed_message_without_a_readable_time_has_no_bound(broker, follow):
    ticks = follow(dramatiq="default")
    ticks.view()
    broker.rpush("dramatiq:default.DQ", "id")
    assert ticks.view().max_wait_seconds is None


def test_prefetched_tasks_may_leave_in_any_order(broker, follow):
    ticks = follow(celery="celery")
    ticks.view()
    prefetch(broker, celery_task(), celery_task(START + 600))
    prefetch(broker, celery_task(), queue="other")
    ticks.view()
    (newer,) = prefetch(broker, celery_task())
    assert sorted(ticks.read().workers.prefetched_since) == [START + 15, START + 30]
    broker.hdel("unacked", newer)
    queue = ticks.read()
    assert queue.workers.prefetched_since == (START + 15,)
    assert (queue.backlog.oldest_wait_seconds, queue.backlog.max_wait_seconds) == (30.0, 45.0)


def test_a_sample_gives_no_bound_and_neither_do_the_tasks_that_it_may_have_missed(broker, follow, monkeypatch):
    monkeypatch.setattr(follower, "DUE_TIMES_BUDGET_BYTES", 100_000)
    ticks = follow(celery="celery")
    ticks.view()
    (due,) = prefetch(broker, celery_task())
    ticks.view()
    countdowns = prefetch(broker, *(celery_task(START + 3600) for _ in range(1000)))
    queue = ticks.read()
    assert (queue.backlog.max_wait_seconds, queue.workers.prefetched_since) == (None, ())
    broker.hdel("unacked", *countdowns)
    assert ticks.view().max_wait_seconds is None
    broker.hdel("unacked", due)
    assert ticks.view().max_wait_seconds == 0.0
