"""Redis is unavailable while a worker settles its request."""

import asyncio
import threading

import pytest
from support.queue_forms import stop_renewing
from support.redis_lab import oldest_redis
from support.virtual_redis import VirtualRedis

from trimtab.errors import LeaseLost, QueueUnavailable

LEASE_SECONDS = 30
OPTIONS = {"lease_seconds": LEASE_SECONDS, "timeout_seconds": 0.01, "default_limit": 1}
"""The timeout leaves no room for the first pause, so a failed call is not retried."""


@pytest.fixture
def server(tmp_path, clock):
    """A Redis that this test may stop. It forgets nothing."""
    with VirtualRedis(tmp_path, "--appendonly", "yes", "--appendfsync", "always", program=oldest_redis()) as server:
        server.follow(clock)
        yield server


def test_a_request_that_could_not_be_completed_is_started_again(make, server, clock):
    queue = make(**OPTIONS)
    queue.enqueue(b"x")
    (job,) = queue.take()
    server.kill()
    with pytest.raises(QueueUnavailable):
        queue.complete(job)
    server.start()
    (job,) = make(**OPTIONS).take(wait_seconds=3600)
    assert (job.payload, clock.elapsed) == (b"x", LEASE_SECONDS)


def stop_without_redis(queue, form, server, clock):
    """Run a worker in the test's thread. Each payload is a duration, and the first job stops it and kills Redis."""
    stop = threading.Event() if form == "threads" else asyncio.Event()

    def begin(job):
        server.kill()
        stop.set()
        return float(job.payload)

    def handle(job):
        clock.sleep(begin(job))
        return b"result"

    async def handle_async(job):
        await asyncio.sleep(begin(job))
        return b"result"

    queue.work(handle if form == "threads" else handle_async, stop=stop, signals=False)


@pytest.mark.parametrize("work_seconds", [0, 70])
def test_a_stopped_worker_names_its_results_and_returns_a_minute_after_its_work(
    make, form, server, clock, caplog, work_seconds
):
    queue = make(**OPTIONS)
    name = queue.enqueue(b"%d" % work_seconds)
    stop_without_redis(queue, form, server, clock)
    assert clock.elapsed - work_seconds in (60, 60.5)  # the work may end during the pause after a failed poll
    (line,) = (line for line in caplog.messages if "not stored" in line)
    assert name in line

    server.start()
    clock.advance(LEASE_SECONDS / 3)  # a renewal would keep the request from the next worker
    assert [job.id for job in make(**OPTIONS).take()] == [name]


def test_a_stopped_worker_stores_its_result_if_redis_returns_within_a_minute(make, form, server, clock):
    queue = make(**OPTIONS)
    name = queue.enqueue(b"0")
    clock.call_later(58.75, server.start)
    stop_without_redis(queue, form, server, clock)
    assert (queue.wait(name, 0), clock.elapsed) == (b"result", 59)


@pytest.mark.parametrize("form", ["asyncio"])
def test_a_stopped_worker_keeps_its_results_while_another_handler_runs(make, form, server, clock):
    queue = make(**OPTIONS | {"default_limit": 2})
    names = queue.enqueue_many([b"0", b"30"])
    clock.call_later(80, server.start)
    stop_without_redis(queue, form, server, clock)
    assert [queue.wait(name, 0) for name in names] == [b"result"] * 2


def take_and_expire(queue, clock, **request):
    queue.enqueue(b"x", **request)
    (job,) = queue.take()
    stop_renewing(queue)
    clock.advance(LEASE_SECONDS)
    queue.step([], 0)
    assert queue.status(job.id).state == "queued"
    return job


@pytest.mark.parametrize("options", [{}, {"cost": 2, "deadline": 3600}, {"due": 86_400}])
def test_a_late_result_is_stored_if_its_request_has_not_started_again(make, clock, options):
    queue = make(**OPTIONS | {"default_limit": 5})
    job = take_and_expire(queue, clock, **options)
    for _ in range(2):  # as after a lost reply
        queue.complete(job, b"result")
    seen = queue.inspect()
    assert (queue.wait(job.id, 0), queue.take(), seen.slots_in_use) == (b"result", [], 0)
    assert (seen.counters.starts, seen.counters.lost, seen.counters.completions) == (2, 1, 1)


@pytest.mark.parametrize("event", ["its handler may have given up", "cancelled", "failed elsewhere"])
def test_a_late_result_is_refused_if_it_may_be_partial_or_its_request_has_moved_on(make, clock, event):
    queue = make(**OPTIONS)
    job = take_and_expire(queue, clock)
    if event == "cancelled":
        queue.cancel(job.id)
    elif event == "failed elsewhere":
        queue.fail(*queue.take(), after_seconds=0)
    else:
        job.lost = True
    with pytest.raises(LeaseLost):
        queue.complete(job)
