"""Client behaviour with Redis Cluster and Sentinel, apart from failover."""

import contextlib
import socket
import time

import pytest
from redis import Redis
from support.daemon import trimtab
from support.eventually import PATIENCE_SECONDS
from support.queue_forms import FORMS, open_queue
from support.redis_lab import RedisServer, until
from support.redis_topology import shard_of, three_shards

from lab.ports import free_port
from trimtab import Balancer, QueueUnavailable, RequestQueue
from trimtab.contract import Keys, ranking_document
from trimtab_common.errors import DependencyError, Unreachable
from trimtab_common.settings import Settings
from trimtab_controller.clients.redis import connect, redis_errors

pytestmark = pytest.mark.integration
both_forms = pytest.mark.parametrize("form", FORMS)

POLICIES = ("models/b", "models/c", "models/a")
"""In the order of their shards."""


@pytest.fixture(scope="module")
def _shared_redis_cluster(tmp_path_factory):
    with three_shards(tmp_path_factory.mktemp("cluster"), replicas=0) as made:
        yield made


@pytest.fixture
def redis_cluster(_shared_redis_cluster):
    """Three shards without keys or scripts."""
    _shared_redis_cluster.client.flushall()
    _shared_redis_cluster.client.script_flush()
    return _shared_redis_cluster


def test_the_keys_of_all_shards_are_deleted(redis_cluster):
    assert [shard_of(Keys(policy).ranking) for policy in POLICIES] == [0, 1, 2]
    numbers = {"seq": 1, "published_at": time.time() - 300.0, "valid_for": 900.0, "limit": None, "panic": False}
    for policy in POLICIES:
        keys = Keys(policy)
        redis_cluster.client.set(keys.fence, "0")
        redis_cluster.client.set(keys.ranking, ranking_document(policy=policy, endpoints=(), **numbers))
    done = trimtab("uninstall", "models", "--kubernetes=off", f"--redis-url={redis_cluster.url}")
    assert (done.returncode, done.stdout) == (0, f"Redis: keys deleted: {2 * len(POLICIES)}\n")
    assert not any(redis_cluster.client.exists(Keys(policy).ranking) for policy in POLICIES)


def test_script_is_loaded_on_a_shard_that_lacks_it(redis_cluster):
    with connect(Settings(redis_url=redis_cluster.url)) as client:
        script = client.register_script("return redis.call('INCR', KEYS[1])")
        assert [script(keys=[Keys(policy).limit]) for policy in POLICIES] == [1, 1, 1]


def test_standalone_client_on_a_cluster_node_gets_configuration_advice(redis_cluster):
    other = next(
        server for server in redis_cluster.servers if server.port != port_of(redis_cluster, Keys(POLICIES[0]).limit)
    )
    with Redis(port=other.port) as client:
        with (
            RequestQueue(POLICIES[0], redis=client) as queue,
            pytest.raises(QueueUnavailable, match=r"one node of a Redis Cluster.*a URL or a RedisCluster"),
        ):
            queue.enqueue(b"x")
        with Balancer(POLICIES[0], client) as balancer:
            until(lambda: "one node of a Redis Cluster" in balancer.status().fault)


def port_of(redis_cluster, key):
    return redis_cluster.client.get_node_from_key(key).port


@both_forms
def test_a_database_that_a_cluster_does_not_have_is_named(form, redis_cluster):
    url = redis_cluster.url.removesuffix("/0") + "/3"
    with open_queue(form, "models/a", redis=url) as queue, pytest.raises(QueueUnavailable, match="end the URL with /0"):
        queue.enqueue(b"x")


def test_unavailable_shard_affects_only_its_own_policies(tmp_path):
    with three_shards(tmp_path, replicas=0) as redis_cluster, connect(Settings(redis_url=redis_cluster.url)) as client:

        def read():
            pipeline = client.pipeline(transaction=False)
            for policy in POLICIES:
                pipeline.get(Keys(policy).limit)
            with redis_errors():
                return pipeline.execute(raise_on_error=False)

        for policy in POLICIES:
            client.set(Keys(policy).limit, policy)
        assert read() == [*POLICIES]
        redis_cluster.fail(Keys(POLICIES[0]).limit)
        lost, *rest = read()
        assert isinstance(lost, Exception)
        assert rest == [*POLICIES[1:]]
        client.set(Keys(POLICIES[2]).limit, "7")
        with pytest.raises(Unreachable), redis_errors():
            client.get(Keys(POLICIES[0]).limit)


@pytest.fixture(scope="module")
def sentinel(tmp_path_factory):
    """The URL of one that watches two masters, of which none is there."""
    folder = tmp_path_factory.mktemp("sentinel")
    config = folder / "sentinel.conf"
    config.write_text("".join(f"sentinel monitor {name} 127.0.0.1 {free_port()} 1\n" for name in ("chat", "main")))
    watch = RedisServer(folder)
    watch.command = ["redis-server", str(config), "--sentinel", "--port", str(watch.port), "--bind", "127.0.0.1"]
    with watch:
        yield f"redis+sentinel://127.0.0.1:{watch.port}"


CHOOSE = r"the Sentinel watches chat, main: write one of these .*redis\+sentinel://HOST:26379/chat/0"


@pytest.mark.parametrize("path", ["", "/other/0"], ids=["none", "unknown"])
@both_forms
def test_sentinel_with_several_masters_requires_a_master_name(form, sentinel, path):
    with open_queue(form, "a/b", redis=sentinel + path) as queue, pytest.raises(QueueUnavailable, match=CHOOSE):
        queue.enqueue(b"x")
    with (
        connect(Settings(redis_url=sentinel + path)) as client,
        pytest.raises(DependencyError, match=CHOOSE),
        redis_errors(),
    ):
        client.get("key")


@both_forms
def test_a_server_that_is_no_sentinel_is_named(form, redis_cluster):
    url = redis_cluster.url.replace("redis://", "redis+sentinel://")
    with (
        open_queue(form, "a/b", redis=url) as queue,
        pytest.raises(QueueUnavailable, match=r"is not a Sentinel .* port 26379"),
    ):
        queue.enqueue(b"x")


class Guarded(RedisServer):
    """One with a password."""

    def answers(self):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port), 1):
            return True
        return False


@both_forms
def test_a_sentinel_needs_no_password_where_its_master_has_one(form, tmp_path):
    with Guarded(tmp_path / "master", "--requirepass", "secret") as master:
        config = tmp_path / "sentinel.conf"
        config.write_text(f"sentinel monitor main 127.0.0.1 {master.port} 1\nsentinel auth-pass main secret\n")
        watch = RedisServer(tmp_path / "sentinel")
        watch.command = ["redis-server", str(config), "--sentinel", "--port", str(watch.port), "--bind", "127.0.0.1"]
        with watch:
            address = f"127.0.0.1:{watch.port}/0"
            with open_queue(form, "a/b", redis=f"redis://:secret@{address}") as queue:
                assert queue.enqueue(b"x")
            with (
                open_queue(form, "a/b", redis=f"redis://{address}") as queue,
                pytest.raises(QueueUnavailable, match="a password is required"),
            ):
                queue.enqueue(b"x")


@both_forms
def test_a_server_that_becomes_a_cluster_is_followed(form, tmp_path):
    server = RedisServer(tmp_path / "alone")
    with open_queue(form, POLICIES[2], redis=server.url, timeout_seconds=PATIENCE_SECONDS) as queue:
        with server:
            assert queue.enqueue(b"x")
        with three_shards(tmp_path, replicas=0, first_port=server.port) as redis_cluster:
            assert server.port != port_of(redis_cluster, queue.protocol.limit)
            assert queue.enqueue(b"x")
