"""Wake-ups, forks, signals and stops, on the system clock."""

import asyncio
import multiprocessing
import os
import signal
import sys
import threading
import time

import pytest
from support.eventually import PATIENCE_SECONDS
from support.queue_forms import Worker, stop_renewing
from support.redis_lab import until

from trimtab import AsyncRequestQueue, RequestCancelled
from trimtab.queue import lease_renewer

pytestmark = pytest.mark.integration


def test_a_published_limit_leaves_a_wake_up_when_there_is_work_and_room(make, redis):
    queue = make(default_limit=0)
    queue._lease_renewer.listen()
    until(lambda: redis.pubsub_numsub(queue.protocol.changed)[0][1] == 1)
    queue.enqueue(b"x")
    assert redis.llen(queue.protocol.keys.wake) == 0
    redis.set(queue.protocol.limit, 1)
    redis.publish(queue.protocol.changed, "8")
    until(lambda: redis.llen(queue.protocol.keys.wake) == 1)


def test_a_cancelled_asyncio_worker_gives_its_request_back(server, policy):
    async def scenario():
        async with AsyncRequestQueue(policy, redis=server.url) as queue:
            started = asyncio.Event()

            async def handler(_):
                started.set()
                await asyncio.Event().wait()

            await queue.enqueue(b"x")
            worker = asyncio.create_task(queue.work(handler))
            await started.wait()
            worker.cancel()
            with pytest.raises(asyncio.CancelledError):
                await worker
            return await queue.inspect()

    seen = asyncio.run(scenario())
    assert (seen.in_flight, seen.waiting, seen.counters.retries) == (0, 1, 1)


def _in_a_child(queue, server, answers):
    lease_renewer.RENEWALS_PER_LEASE = 6000  # frequent renewals of a lease that cannot expire during the test
    (job,) = queue.take()
    with server.client() as redis:
        expiry = redis.zscore(queue.protocol.keys.leases, job.key)
        until(lambda: redis.zscore(queue.protocol.keys.leases, job.key) > expiry)
    queue.complete(job, b"child")
    answers.put(job.lost)


def test_a_forked_child_has_connections_and_renewals_of_its_own(make_sync, server):
    queue = make_sync(lease_seconds=600)
    queue.enqueue_many([b"parent"])
    (mine,) = queue.take()
    name = queue.enqueue(b"child")
    context = multiprocessing.get_context("fork")
    answers = context.Queue()
    child = context.Process(target=_in_a_child, args=(queue, server, answers))
    child.start()
    assert answers.get(timeout=PATIENCE_SECONDS) is False
    child.join()
    answers.close()
    answers.join_thread()
    assert queue.wait(name, PATIENCE_SECONDS) == b"child"
    queue.complete(mine)


@pytest.mark.parametrize("way", ["sys.exit in a handler of SIGTERM", "KeyboardInterrupt"])
def test_a_signal_that_reaches_a_handler_stops_the_worker(make_sync, way):
    queue = make_sync()
    queue.enqueue_many([b"1", b"2"])
    number = signal.SIGINT if way == "KeyboardInterrupt" else signal.SIGTERM

    def handle(_):
        os.kill(os.getpid(), number)
        time.sleep(60)

    before = signal.signal(number, signal.default_int_handler if number == signal.SIGINT else lambda *_: sys.exit(0))
    try:
        with pytest.raises(KeyboardInterrupt if number == signal.SIGINT else SystemExit):
            queue.work(handle, batch=2, signals=False)
    finally:
        signal.signal(number, before)
    assert queue.inspect().in_flight == 0
    assert {job.payload: job.attempt for job in queue.take(2)} == {b"1": 2, b"2": 1}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"maxmemory-policy": "allkeys-lru", "appendonly": "yes"}, "evicts keys when it is full"),
        ({"maxmemory-policy": "noeviction", "appendonly": "no"}, "loses what came after its last snapshot"),
        ({"maxmemory-policy": "noeviction", "appendonly": "yes"}, ""),
    ],
    ids=["evicts", "forgets", "keeps"],
)
def test_worker_warns_once_that_redis_is_not_durable(make, redis, caplog, settings, expected):
    before = {name: redis.config_get(name)[name] for name in settings}
    try:
        for name, value in settings.items():
            redis.config_set(name, value)
        queue = make()
        for _ in range(2):
            queue.idle(0.01)
        until(lambda: redis.pubsub_numsub(queue.protocol.changed)[0][1] == 1)
        said = [record.message for record in caplog.records if "requests can be lost" in record.message]
        assert len(said) == bool(expected)
        assert expected in "".join(said)
    finally:
        for name, value in before.items():
            redis.config_set(name, value)


def test_a_cancelled_request_never_starts_and_its_handler_sees_it_at_once(make):
    queue, seen, ran = make(default_limit=1, lease_seconds=3600), threading.Event(), []

    def handle(job):
        ran.append(job.payload)
        if job.payload == b"runs":
            until(lambda: job.cancelled)  # a lease of an hour: no renewal tells it
            seen.set()
        return b"too late"

    runs, waits, good = queue.enqueue_many([b"runs", b"waits", b"good"])
    with Worker(queue, handle, blocks=True):
        until(lambda: ran)
        assert queue.cancel(waits)
        assert queue.cancel(runs)
        for name in (runs, waits):
            with pytest.raises(RequestCancelled):
                queue.wait(name)
        assert queue.cancel(runs), "again"
        assert seen.wait(PATIENCE_SECONDS)
        assert queue.wait(good, timeout_seconds=PATIENCE_SECONDS) == b"too late"
    assert ran == [b"runs", b"good"]
    assert not queue.cancel(good)
    assert not queue.cancel("nobody")


def test_job_that_was_running_on_two_lost_workers_is_isolated(make):
    """Of four handlers, three wait until it has ended."""
    doomed, queue = make(lease_seconds=0.1), make(default_limit=10, lease_seconds=600)
    name = queue.enqueue(b"suspect")
    for losses in (1, 2):
        held = doomed.take()
        stop_renewing(doomed)
        del held
        until(lambda losses=losses: queue.step([], 0) and queue.inspect().counters.lost == losses)
    queue.enqueue_many([b"plain"] * 40)
    running, beside = [], []

    def handler(job):
        running.append(job)
        time.sleep(0.01)
        if job.id == name or any(other.id == name for other in list(running)):
            beside.append(len(running))
        running.remove(job)
        return b"done"

    with Worker(queue, handler, concurrency=4, blocks=True):
        assert queue.wait(name, timeout_seconds=PATIENCE_SECONDS) == b"done"
        until(lambda: queue.inspect().counters.completions == 41)
    assert beside == [1]
