"""A Redis user with fewer rules than Trimtab advises gets every reading that its rules allow, and advice."""

import re
from pathlib import Path

import pytest
from support.backlog_reading import START, URGENT, bind, celery_task, delay, heartbeat, ids, prefetch

from trimtab_controller.model.backlog import BacklogFlow
from trimtab_controller.observe.backlog.redis.keys import build_keys, describe_acl

WATCH = "+watch +multi +exec"
CELERY_TASKS = "%R~celery* %R~unacked +llen +lindex +eval_ro +hlen +hscan"
CELERY_HEARTBEATS = f"{CELERY_TASKS} {WATCH} &/0.celeryev/worker.heartbeat +subscribe"
RQ_TASKS = "%R~rq:queue:default %R~rq:scheduled:default %R~rq:wip:default +llen +lindex +eval_ro +zcount"
DRAMATIQ_TASKS = "%R~dramatiq:default* +llen +lindex +eval_ro +hlen +hscan"
LIST_TASKS = "%R~tasks* +llen +lindex +eval_ro"
CELERY, RQ, DRAMATIQ, LIST = {"celery": "celery"}, {"rq": "default"}, {"dramatiq": "default"}, {"list": "tasks"}


def fill_every_queue(broker):
    """Give each framework two listed tasks, and what it has of prefetched, scheduled and running ones."""
    bind(broker, "celery")
    broker.lpush("celery", celery_task())
    broker.lpush(URGENT, celery_task())
    prefetch(broker, celery_task(), celery_task(START + 600))
    broker.rpush("rq:queue:default", *ids(2))
    broker.zadd("rq:scheduled:default", {"later": START + 600})
    broker.zadd("rq:wip:default", {"running": START + 600})
    broker.rpush("dramatiq:default", "a", "b")
    broker.hset("dramatiq:default.msgs", mapping=dict.fromkeys("abc", "{}"))
    delay(broker, START + 600)
    broker.rpush("tasks", *ids(2))


@pytest.mark.parametrize(
    ("backlog", "rules", "sleeps", "lacking"),
    [
        pytest.param(CELERY, CELERY_HEARTBEATS, True, "+smembers", id="celery without bindings"),
        pytest.param(CELERY, CELERY_TASKS, False, "+subscribe", id="celery with only its tasks"),
        pytest.param(RQ, f"{RQ_TASKS} {WATCH}", True, "+scard", id="rq without workers"),
        pytest.param(RQ, RQ_TASKS, False, "+scard", id="rq with only its tasks"),
        pytest.param(DRAMATIQ, f"{DRAMATIQ_TASKS} {WATCH}", True, "", id="dramatiq"),
        pytest.param(DRAMATIQ, DRAMATIQ_TASKS, False, "", id="dramatiq with only its tasks"),
        pytest.param(LIST, f"{LIST_TASKS} {WATCH}", True, "", id="list"),
        pytest.param(LIST, LIST_TASKS, False, "", id="list with only its tasks"),
    ],
)
def test_rules_for_the_tasks_alone_give_every_count_and_the_flow(
    broker, follow, user_url, backlog, rules, sleeps, lacking
):
    fill_every_queue(broker)
    restricted = follow(**backlog, sleeps=sleeps, redis_url=user_url(f"({rules})"))
    unrestricted = follow(**backlog, sleeps=sleeps)
    warnings = restricted.read().warnings
    unrestricted.read()
    queue = restricted.read()
    expected = unrestricted.view()
    for name in ("listed", "prefetched", "scheduled", "running", "flow", "oldest_wait_seconds", "was_touched"):
        assert getattr(queue.backlog, name) == getattr(expected, name)
    assert (queue.backlog.listed, queue.backlog.unseen_queues, queue.workers.consumers) == (2, (), None)
    assert queue.warnings == warnings
    assert lacking in advised_acl(queue) if lacking else warnings == {}


def test_heartbeats_are_heard_although_another_channel_is_refused(broker, follow, user_url):
    url = user_url(f"({CELERY_HEARTBEATS} %R~_kombu.binding.* +smembers)")
    ticks = follow(celery="celery", sleeps=True, redis_url=url)
    queue = ticks.read()
    assert ("worker.online" in advised_acl(queue), queue.backlog.why_running_unknown) == (True, "")
    heartbeat(broker, "celery@a", 2)
    queue = ticks.read()
    assert (queue.workers.heartbeats["celery@a"].running, "worker.online" in advised_acl(queue)) == (2, True)


def test_refused_bindings_alone_get_advice(follow, user_url):
    url = user_url(f"({CELERY_HEARTBEATS} &/0.celeryev/worker.online)")
    assert "_kombu.binding.*" in advised_acl(follow(celery="celery", redis_url=url).read())


@pytest.mark.parametrize("backlog", [CELERY, {"list": "celery"}], ids=["named", "recognized"])
def test_refused_heartbeats_are_unknown_until_they_are_allowed(follow, user_url, backlog):
    ticks = follow(**backlog, sleeps=True, redis_url=user_url(f"({CELERY_TASKS} {WATCH})"))
    queue = ticks.read()
    assert (queue.workers.heartbeats, queue.backlog.hides_running_tasks) == (None, False)
    assert "refuses the subscription" in queue.backlog.why_running_unknown
    user_url(advised_acl(queue))
    assert ticks.running() == {}


@pytest.mark.parametrize(
    ("backlog", "hides", "has_reason"),
    [
        pytest.param(RQ, False, True, id="rq"),
        pytest.param(DRAMATIQ, False, True, id="dramatiq"),
        pytest.param({"list": "rq:queue:default"}, True, False, id="named as a list"),
    ],
)
def test_refused_running_tasks_have_a_reason_if_the_framework_is_named(follow, user_url, backlog, hides, has_reason):
    view = follow(**backlog, redis_url=user_url("(%R~rq:queue:default %R~dramatiq:default +llen)")).view()
    assert (view.running, view.hides_running_tasks, bool(view.why_running_unknown)) == (None, hides, has_reason)


@pytest.mark.parametrize(
    ("backlog", "rules", "bound"),
    [
        pytest.param(CELERY, "%R~celery* +llen", None, id="prefetched tasks"),
        pytest.param(CELERY, "%R~celery* %R~unacked +llen +hlen", None, id="their due times"),
        pytest.param(CELERY, CELERY_TASKS.replace("celery*", "celery"), None, id="priority lists"),
        pytest.param(RQ, "%R~rq:queue:default +llen", None, id="scheduled jobs"),
        pytest.param(DRAMATIQ, "%R~dramatiq:default +llen", None, id="delayed messages"),
        pytest.param(LIST, "%R~tasks +llen", 0.0, id="nothing that a plain list must have"),
    ],
)
def test_the_wait_has_no_upper_bound_if_tasks_are_hidden(broker, follow, user_url, backlog, rules, bound):
    prefetch(broker, celery_task(), queue="other")
    ticks = follow(**backlog, redis_url=user_url(f"({rules})"))
    assert [ticks.view().max_wait_seconds for _ in range(2)] == [bound, bound]


def test_a_refused_watch_of_an_unseen_list_gets_advice(follow, user_url):
    queue = follow(list="tasks", redis_url=user_url(f"({LIST_TASKS})")).read()
    assert (queue.backlog.unseen_queues, "+watch" in advised_acl(queue)) == (("tasks",), True)


def test_a_refused_info_is_no_error(follow, user_url):
    queue = follow(list="tasks", redis_url=user_url("-info", f"({LIST_TASKS} {WATCH})")).read()
    assert (queue.problem, queue.warnings) == (None, {})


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
    prefetch(broker, celery_task(), exchange="tasks", queue="q")
    delay(broker, START, key="dramatiq:q.DQ")
    assert ticks.read().warnings == {}


@pytest.mark.parametrize("queue", [("celery", "celery"), ("rq", "default"), ("dramatiq", "default"), ("list", "tasks")])
def test_the_manual_shows_the_advised_acl(queue):
    manual = (Path(__file__).parents[4] / "docs/security.md").read_text()
    assert describe_acl([build_keys(*queue)]) in manual


def test_a_plain_list_needs_no_access_to_priority_lists(follow, user_url):
    url = user_url("(%R~tasks +llen +lindex +eval_ro +watch +multi +exec)")
    assert follow(list="tasks", sleeps=True, redis_url=url).read().warnings == {}
