"""`wait`: its subscription, its timeout, and the failures of both."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.eventually import PATIENCE_SECONDS
from support.redis_lab import RedisServer, oldest_redis, until

from trimtab.errors import QueueUnavailable, RequestCancelled, RequestExpired, WaitTimedOut
from trimtab.queue import asynchronous, synchronous
from trimtab.queue.protocol import script

pytestmark = pytest.mark.integration


@pytest.fixture
def server(tmp_path):
    """A Redis whose connections and settings this test may change."""
    with RedisServer(tmp_path, program=oldest_redis()) as server:
        yield server


def set_poll_interval(monkeypatch, seconds):
    for module in (synchronous, asynchronous):
        monkeypatch.setattr(module, "RESULT_POLL_SECONDS", seconds)


@pytest.fixture(autouse=True)
def _no_polling(monkeypatch):
    """Polling would hide a lost notification."""
    set_poll_interval(monkeypatch, 3600)


@pytest.fixture
def pool():
    with ThreadPoolExecutor(3) as pool:
        yield pool


def is_registered(queue, redis, name):
    return redis.sismember(queue.protocol.keys.waited, name)


def refuse_new_connections(redis):
    redis.config_set("maxclients", 1)


def test_waiters_are_notified_when_the_request_ends(make, redis, pool):
    queue = make()
    name = queue.enqueue(b"x")
    waiters = [pool.submit(queue.wait, name, PATIENCE_SECONDS) for _ in range(3)]
    until(lambda: is_registered(queue, redis, name))
    queue.complete(queue.take()[0], b"y")
    assert [waiter.result() for waiter in waiters] == [b"y"] * 3


def test_wait_times_out_no_sooner_than_asked(make):
    queue = make()
    name = queue.enqueue(b"x")
    began = time.monotonic()
    with pytest.raises(WaitTimedOut):
        queue.wait(name, timeout_seconds=0.05)
    assert time.monotonic() - began >= 0.05


def test_waiter_sees_an_expired_deadline_without_any_worker(make, monkeypatch):
    set_poll_interval(monkeypatch, 0.05)
    queue = make()
    name = queue.enqueue(b"x", deadline=0.1)
    with pytest.raises(RequestExpired):
        queue.wait(name, timeout_seconds=PATIENCE_SECONDS)
    assert queue.inspect().counters.expired == 1


def test_short_waits_report_an_expired_request_though_there_is_no_worker(make):
    queue = make()
    name = queue.enqueue(b"x", deadline=0.001)

    def has_expired():
        try:
            queue.wait(name, timeout_seconds=0.05)
        except WaitTimedOut:
            return False
        except RequestExpired:
            return True

    until(has_expired)


def test_wait_raises_queue_unavailable_at_maxclients(make, redis):
    queue = make(timeout_seconds=0.2)
    name = make().enqueue(b"x")
    until(lambda: queue.inspect().waiting)  # connected, so only the subscription needs a new connection
    refuse_new_connections(redis)
    with pytest.raises(QueueUnavailable, match=r"^Redis: "):
        queue.wait(name)


def test_wait_subscribes_again_until_redis_accepts_the_connection(make, redis, pool):
    queue = make()
    name = queue.enqueue(b"x")
    refuse_new_connections(redis)
    waiter = pool.submit(queue.wait, name, PATIENCE_SECONDS)
    until(lambda: waiter.done() or redis.info("stats")["rejected_connections"] >= 2)
    redis.config_set("maxclients", 100)
    until(lambda: waiter.done() or is_registered(queue, redis, name))
    queue.complete(queue.take()[0], b"y")
    assert waiter.result() == b"y"


def test_a_request_that_ends_while_the_subscription_is_down_is_reported_on_reconnect(make, redis, pool):
    queue = make()
    name = queue.enqueue(b"x")
    waiter = pool.submit(queue.wait, name, 2 * PATIENCE_SECONDS)
    until(lambda: is_registered(queue, redis, name))
    keys = queue.protocol.all_keys
    with redis.pipeline(transaction=True) as transaction:
        transaction.client_kill_filter(_type="pubsub")
        transaction.eval(script("cancel").text, len(keys), *keys, name)
        transaction.execute()
    with pytest.raises(RequestCancelled):
        waiter.result(PATIENCE_SECONDS)


def test_a_notification_for_a_pending_request_costs_one_lookup(make, redis, pool):
    """This happens when a dead letter is requeued before its waiter has read the outcome."""

    def lookups():
        return redis.info("commandstats")["cmdstat_evalsha"]["calls"]

    queue = make()
    name = queue.enqueue(b"x")
    queue.cancel("nobody")  # loads the script
    waiter = pool.submit(queue.wait, name, PATIENCE_SECONDS)
    until(lambda: is_registered(queue, redis, name))
    before = lookups()
    redis.publish(f"{queue.protocol.keys.waiters}:{name}", "dead")
    until(lambda: lookups() > before)
    time.sleep(0.1)  # time for a busy loop to show; a slow machine can only hide it
    count = lookups() - before
    queue.cancel(name)
    assert isinstance(waiter.exception(), RequestCancelled)
    assert count == 1


def test_waiting_threads_share_one_subscription_connection(make_sync, redis):
    queue = make_sync(default_limit=150)
    with ThreadPoolExecutor(150) as pool:
        results = pool.map(lambda n: queue.wait(queue.enqueue(b"%d" % n), PATIENCE_SECONDS), range(150))
        until(lambda: redis.scard(queue.protocol.keys.waited) == 150)
        assert len(redis.client_list(_type="pubsub")) == 1
        queue.complete_many([(job, job.payload) for job in queue.take(150)])
        assert list(results) == [b"%d" % n for n in range(150)]
    until(lambda: not redis.pubsub_channels("*:waiters:*"))


@pytest.mark.parametrize("form", ["asyncio"])
def test_a_burst_of_asyncio_callers_shares_a_few_connections(make, redis):
    queue = make(timeout_seconds=0.01)  # no time for a retry

    async def enqueue_all():
        return await asyncio.gather(*(queue.async_queue.enqueue(b"x") for _ in range(1000)))

    assert len(set(queue.loop_thread.run(enqueue_all()))) == 1000
    assert redis.info("clients")["connected_clients"] < 60


@pytest.mark.parametrize("form", ["asyncio"])
def test_waiters_that_start_together_share_one_subscription_connection(make, redis):
    queue = make()
    names = queue.enqueue_many([b"x"] * 5)

    async def wait_for_all():
        return await asyncio.gather(*(queue.async_queue.wait(name, PATIENCE_SECONDS) for name in names))

    waiters = queue.loop_thread.submit(wait_for_all())
    until(lambda: all(is_registered(queue, redis, name) for name in names))
    assert len(redis.client_list(_type="pubsub")) == 1
    queue.complete_many([(job, b"y") for job in queue.take(5)])
    assert waiters.result() == [b"y"] * 5
