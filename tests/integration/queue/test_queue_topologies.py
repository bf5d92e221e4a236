"""Where Redis runs in other ways: a cluster, behind Sentinel, with TLS, for a user with few rights."""

import contextlib
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from redis import RedisCluster
from redis.asyncio import RedisCluster as AsyncRedisCluster
from redis.asyncio.sentinel import Sentinel as AsyncSentinel
from redis.exceptions import RedisClusterException
from redis.sentinel import Sentinel
from support.eventually import PATIENCE_SECONDS
from support.queue_forms import LoopThread, open_queue
from support.redis_lab import RedisServer, until
from support.redis_topology import watched_pair

from trimtab import QueueUnavailable, RequestQueue
from trimtab.queue import inspect_command, parse_inspection

pytestmark = pytest.mark.integration


def one_request(queue):
    name = queue.enqueue(b"x", deadline=3600)
    (job,) = queue.take(wait_seconds=PATIENCE_SECONDS)
    queue.fail(job, after_seconds=0)
    (job,) = queue.take(wait_seconds=PATIENCE_SECONDS)
    queue.complete(job, b"\xff")
    assert queue.wait(name, timeout_seconds=PATIENCE_SECONDS) == b"\xff"
    assert queue.take(wait_seconds=0.05) == []
    assert queue.inspect().counters.completions >= 1


@pytest.fixture(scope="module")
def redis_cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    with RedisServer(folder, "--cluster-enabled", "yes") as server:
        with server.client() as client:
            client.execute_command("CLUSTER", "ADDSLOTS", *range(16384))
            until(lambda: client.cluster("info")["cluster_state"] == "ok")
        yield server


@contextlib.contextmanager
def queue_on_own_client(form, policy, connect, connect_async, **options):
    """Yield a queue and its Redis client. `connect` and `connect_async` register their cleanup on a stack."""
    options = {"timeout_seconds": PATIENCE_SECONDS, "lease_seconds": 600} | options
    with contextlib.ExitStack() as stack:
        client = connect(stack)
        if form == "asyncio":
            loop_thread = stack.enter_context(contextlib.closing(LoopThread()))
            async_stack = contextlib.AsyncExitStack()
            stack.callback(lambda: loop_thread.run(async_stack.aclose()))
            options |= {"keeper": client, "loop_thread": loop_thread}
            client = connect_async(async_stack)
        yield stack.enter_context(open_queue(form, policy, redis=client, **options)), client


def cluster_queue(form, policy, redis_cluster, **options):
    def connect(stack):
        return stack.enter_context(RedisCluster(host="127.0.0.1", port=redis_cluster.port))

    def connect_async(stack):
        client = AsyncRedisCluster(host="127.0.0.1", port=redis_cluster.port)
        stack.push_async_callback(client.aclose)
        return client

    return queue_on_own_client(form, policy, connect, connect_async, **options)


def sentinel_queue(form, policy, port):
    def connect(stack):
        sentinel = Sentinel([("127.0.0.1", port)], socket_timeout=1)
        for client in sentinel.sentinels:
            stack.enter_context(client)
        return stack.enter_context(sentinel.master_for("main", socket_timeout=1))

    def connect_async(stack):
        sentinel = AsyncSentinel([("127.0.0.1", port)], socket_timeout=1)
        master = sentinel.master_for("main", socket_timeout=1)
        for client in (*sentinel.sentinels, master):
            stack.push_async_callback(client.aclose)
        return master

    return queue_on_own_client(form, policy, connect, connect_async)


def test_queue_works_on_redis_cluster(form, policy, redis_cluster):
    with cluster_queue(form, policy, redis_cluster) as (queue, _), redis_cluster.client() as node:
        one_request(queue)
        node.script_flush()
        one_request(queue)


def test_cluster_client_retries_do_not_duplicate_a_request(form, policy, redis_cluster, monkeypatch):
    def send_twice(*arguments, **options):
        send(*arguments, **options)
        return send(*arguments, **options)

    async def send_twice_async(*arguments, **options):
        await send(*arguments, **options)
        return await send(*arguments, **options)

    with cluster_queue(form, policy, redis_cluster) as (queue, client):
        send = client.execute_command
        queue.enqueue(b"first")  # Redis knows the script then
        with monkeypatch.context() as patch:
            patch.setattr(
                type(client), "execute_command", staticmethod(send_twice if form == "threads" else send_twice_async)
            )
            queue.enqueue(b"second")
        assert queue.inspect().waiting == 2


def test_a_cluster_of_which_no_node_answers_is_unavailable(form, policy, redis_cluster, monkeypatch):
    def refuse(*_, **__):
        raise RedisClusterException("no node answers")

    with (
        cluster_queue(form, policy, redis_cluster, timeout_seconds=0.1) as (queue, client),
        monkeypatch.context() as patch,
    ):
        patch.setattr(type(client), "execute_command", refuse)
        with pytest.raises(QueueUnavailable):
            queue.enqueue(b"x")


def test_a_cluster_pipeline_reads_the_counters(redis_cluster):
    client = RedisCluster(host="127.0.0.1", port=redis_cluster.port)
    with RequestQueue("models/metered", redis=client) as queue:
        queue.enqueue(b"x")
        pipeline = client.pipeline()
        pipeline.execute_command(*inspect_command("models/metered"))
        (reply,) = pipeline.execute()
        assert parse_inspection(reply).waiting == 1
    client.close()


def in_step(first, second):
    """Whether the replica has all that its master wrote."""
    with first.client() as old, second.client() as new:
        return new.info("replication")["master_repl_offset"] >= old.info("replication")["master_repl_offset"]


@pytest.mark.realtime
def test_queue_survives_a_sentinel_failover(form, policy, tmp_path):
    with watched_pair(tmp_path) as (first, second, port), sentinel_queue(form, policy, port) as (queue, _):
        one_request(queue)
        name = queue.enqueue(b"before")
        until(lambda: in_step(first, second))
        first.kill()
        (job,) = queue.take(wait_seconds=30)
        assert job.payload == b"before"
        queue.complete(job, b"after")
        assert queue.wait(name) == b"after"


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl to make a certificate")
def test_queue_works_over_tls(make, tmp_path):
    subprocess.run(
        [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-keyout",
            "key",
            "-out",
            "cert",
            "-days",
            "2",
            "-subj",
            "/CN=localhost",
            "-addext",
            "subjectAltName=IP:127.0.0.1",
        ],
        cwd=tmp_path,
        check=True,
        capture_output=True,
    )
    cert, key = str(tmp_path / "cert"), str(tmp_path / "key")
    options = ["--tls-cert-file", cert, "--tls-key-file", key, "--tls-ca-cert-file", cert, "--tls-auth-clients", "no"]
    with RedisServer(tmp_path / "redis", *options, tls=True) as server:
        url = f"rediss://127.0.0.1:{server.port}/0?ssl_ca_certs={cert}"
        with contextlib.closing(make(redis=url)) as queue:
            one_request(queue)


def test_call_to_a_demoted_master_is_retried_until_a_master_exists(make, tmp_path):
    with RedisServer(tmp_path / "a") as first, RedisServer(tmp_path / "b") as second, first.client() as client:
        client.replicaof("127.0.0.1", second.port)
        with ThreadPoolExecutor(1) as pool:
            call = pool.submit(make(redis=first.url).enqueue, b"x")
            until(lambda: call.done() or calls(client) >= 3)
            assert not call.done(), call.result()
            client.replicaof("NO", "ONE")
            assert call.result(timeout=PATIENCE_SECONDS)


def calls(client):
    """Scripts asked for, whatever became of them."""
    stats = client.info("commandstats")
    return sum(value["calls"] for name, value in stats.items() if name in {"cmdstat_eval", "cmdstat_evalsha"})
