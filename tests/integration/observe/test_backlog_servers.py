"""A backlog is measured alike on the oldest supported Redis, on a cluster, and on Valkey."""

import pytest
from support.backlog_reading import START, URGENT, bind, celery_task, delay, heartbeat, ids, prefetch, reading
from support.redis_lab import RedisServer, oldest_redis, until
from support.redis_topology import shard_of, three_shards

from lab.real_servers.gguf_servers import PROGRAMS as INSTALLED
from trimtab_controller.model.backlog import BacklogFlow

pytestmark = pytest.mark.integration

VALKEY = INSTALLED / "valkey-server/bin/valkey-server"
NEEDS_VALKEY = [pytest.mark.servers, pytest.mark.skipif(not VALKEY.exists(), reason="run `make test-servers`")]


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(oldest_redis(), id="oldest"),
        pytest.param("redis-server", id="installed"),
        pytest.param(str(VALKEY), id="valkey", marks=NEEDS_VALKEY),
    ],
)
def program(request):
    return request.param


@pytest.fixture(scope="module", params=["server", "cluster"])
def deployment(request, program, tmp_path_factory):
    folder = tmp_path_factory.mktemp("broker")
    if request.param == "cluster":
        with three_shards(folder, replicas=0, program=program) as cluster:
            yield cluster.url, cluster.client
    else:
        with RedisServer(folder, program=program) as server, server.client() as client:
            yield server.url, client


@pytest.fixture
def broker(deployment):
    url, client = deployment
    client.flushall()
    return url, client


def test_celery_is_followed_watched_and_heard_across_slots(broker):
    url, client = broker
    assert len({shard_of(key) for key in ("celery", URGENT, "images", "unacked")}) > 1
    with reading(url, {"celery": ["celery", "images"]}, sleeps=True) as ticks:
        for key in ("celery", URGENT, "images"):
            client.lpush(key, *(celery_task() for _ in range(50)))
        prefetch(client, celery_task(), celery_task(START + 600))
        ticks.read()
        client.rpop(URGENT, 40)
        client.lpush("images", *ids(7))
        queue = ticks.read()
        view = queue.backlog
        assert (view.flow, view.arrived, view.scheduled) == (BacklogFlow(15.0, 151, 110, 1), 7, 1)
        assert (view.was_touched, view.oldest_wait_seconds, queue.warnings) == (True, 15.0, {})
        assert ticks.view().was_touched is False
        heartbeat(client, "celery@a", 3)
        assert until(ticks.running) == {"celery@a": 3}


def test_celery_s_priorities_and_routing_keys_are_resolved_across_slots(broker):
    url, client = broker
    bind(client, "images", exchange="tasks", key="resize", separator=":")
    prefetch(client, celery_task(), exchange="tasks", queue="resize")
    client.lpush("images:5", celery_task(queue="images", priority=5))
    with reading(url, {"celery": ["images", "typo"]}) as ticks:
        view = ticks.view()
    assert (view.listed, view.prefetched, view.unseen_queues) == (1, 1, ("typo",))


def test_due_tasks_of_rq_and_dramatiq_count(broker):
    url, client = broker
    client.zadd("rq:scheduled:default", {"due": START - 1, "later": START + 1})
    delay(client, START - 1, START + 1)
    with reading(url, {"list": ["rq:queue:default", "dramatiq:default"]}) as ticks:
        view = ticks.view()
    assert (view.listed, view.scheduled, view.running) == (2, 2, 0)


def test_the_server_accepts_the_advised_acl_and_then_refuses_nothing(tmp_path, program):
    with RedisServer(tmp_path, program=program) as server, server.client() as client:
        client.lpush("celery", celery_task())
        prefetch(client, celery_task())
        basics = ("on", ">password", "resetchannels", "+@connection", "+cluster|slots", "+info")
        client.execute_command("ACL SETUSER", "reader", *basics, "~celery", "+llen")
        with reading(server.url.replace("://", "://reader:password@"), {"list": "celery"}, sleeps=True) as ticks:
            advice = ticks.read().warnings["backlog access"].rpartition("Redis user: ")[2]
            client.execute_command("ACL SETUSER", "reader", *advice.split())
            ticks.read()
            queue = ticks.read()
    assert (queue.warnings, queue.backlog.flow, queue.backlog.was_touched) == ({}, BacklogFlow(15.0, 2, 1, 1), False)


def test_the_likely_key_is_found(broker):
    url, client = broker
    client.rpush("rq:queue:default", "job")
    with reading(url, {"list": "default"}) as ticks:
        assert '{rq: "default"}' in ticks.read().warnings["backlog key"]
