"""Lease renewal, expiry and redelivery."""

import threading

import pytest
from support.queue_forms import Worker, stop_renewing

from lab.clock import START
from trimtab.errors import LeaseLost, QueueUnavailable, WaitTimedOut
from trimtab.queue.protocol import MAX_BATCH

LEASE_SECONDS = 30


@pytest.fixture
def queue(make):
    return make(lease_seconds=LEASE_SECONDS, default_limit=1)


@pytest.fixture
def job(queue, clock):
    """A job that was leased at time zero."""
    queue.enqueue(b"x")
    (job,) = queue.take()
    clock.settle()
    return job


@pytest.fixture
def expiry_of(queue, redis):
    """A function that returns when a job's lease expires, in seconds since the start of the test."""
    return lambda job: redis.zscore(queue.protocol.keys.leases, job.key) / 1000 - START


def test_a_lease_is_renewed_after_each_third_of_its_duration(job, clock, expiry_of):
    for renewal_at in (10, 20, 30, 40):
        clock.advance(9.875)
        assert expiry_of(job) == renewal_at - 10 + LEASE_SECONDS
        clock.advance(0.125)
        assert expiry_of(job) == renewal_at + LEASE_SECONDS


def test_a_job_outlasts_many_leases_while_another_worker_waits(make, queue, job, clock):
    assert make(lease_seconds=LEASE_SECONDS).take(wait_seconds=10 * LEASE_SECONDS) == []
    assert clock.elapsed == 10 * LEASE_SECONDS
    assert not job.lost
    queue.complete(job, b"kept")
    assert queue.wait(job.id) == b"kept"
    assert queue.inspect().counters.lost == 0


def test_a_handler_that_blocks_for_several_leases_keeps_its_lease(make, queue, clock):
    """Under asyncio it blocks the event loop."""
    other, started, released = make(), threading.Event(), threading.Event()

    def handle(_):
        started.set()
        released.wait()
        return b"kept"

    name = queue.enqueue(b"x")
    with Worker(queue, handle):
        started.wait()
        clock.advance(5 * LEASE_SECONDS)
        redelivered = other.take()
        released.set()
    assert redelivered == []
    assert queue.wait(name) == b"kept"


def test_more_leases_than_fit_in_one_call_are_all_renewed(make, clock, expiry_of):
    queue = make(lease_seconds=LEASE_SECONDS, default_limit=MAX_BATCH + 1)
    queue.enqueue_many([b"x"] * MAX_BATCH)
    queue.enqueue(b"x")
    jobs = queue.take(MAX_BATCH) + queue.take()
    clock.advance(10)
    assert [expiry_of(job) for job in (jobs[0], jobs[-1])] == [10 + LEASE_SECONDS] * 2


def test_a_request_is_redelivered_exactly_one_lease_after_its_last_renewal(make, queue, job, clock):
    clock.advance(15)
    stop_renewing(queue)
    (again,) = make(lease_seconds=LEASE_SECONDS, default_limit=1).take(wait_seconds=3600)
    assert clock.elapsed == 10 + LEASE_SECONDS
    assert (again.id, again.attempt) == (job.id, 2)


def test_closing_a_queue_stops_its_renewals(make, queue, job, clock):
    queue.close()
    (again,) = make(lease_seconds=LEASE_SECONDS).take(wait_seconds=3600)
    assert (again.id, clock.elapsed) == (job.id, LEASE_SECONDS)


def test_a_lost_lease_is_reported_at_the_next_renewal(make, queue, job, clock, caplog):
    clock.step_wall_clock(LEASE_SECONDS)  # as Redis sees a worker that was suspended
    other = make()
    (again,) = other.take()
    clock.advance(9.875)
    assert not job.lost
    clock.advance(0.125)
    assert job.lost
    assert caplog.messages == [f"lease lost: <Job {job.id} attempt 1, 1 bytes, lost>"]
    with pytest.raises(LeaseLost):
        queue.complete(job, b"stale")
    other.complete(again, b"fresh")
    assert queue.wait(job.id) == b"fresh"


def test_a_renewal_reports_a_cancellation_whose_message_was_missed(queue, job, clock):
    assert queue.cancel(job.id)
    clock.advance(9.875)
    assert not job.cancelled
    clock.advance(0.125)
    assert job.cancelled


def test_a_failed_renewal_is_retried_after_a_tenth_of_the_interval(job, clock, redis, expiry_of, caplog):
    redis.execute_command("ACL", "SETUSER", "default", "-evalsha")
    try:
        clock.advance(12.5)
    finally:
        redis.execute_command("ACL", "SETUSER", "default", "+@all")
    assert [message.partition(":")[0] for message in caplog.messages] == ["leases not renewed, trying again"]
    assert redis.info("commandstats")["cmdstat_evalsha"]["rejected_calls"] == 3
    assert expiry_of(job) == LEASE_SECONDS
    clock.advance(0.5)
    assert expiry_of(job) == 13 + LEASE_SECONDS
    clock.advance(10)
    assert expiry_of(job) == 23 + LEASE_SECONDS


def test_renewals_continue_after_an_unexpected_exception(queue, job, clock, expiry_of, caplog):
    renew, failures = queue._lease_renewer._renew_once, iter([ValueError("read of closed file"), OSError("gone")])

    def flawed(link):
        for error in failures:
            raise error
        renew(link)

    queue._lease_renewer._renew_once = flawed
    clock.advance(12)
    assert caplog.messages == ["leases not renewed, trying again"] * 2 + ["leases are renewed again"]
    assert expiry_of(job) == 12 + LEASE_SECONDS


def test_full_redis_refuses_new_requests_but_finishes_accepted_ones(make, redis, clock, expiry_of):
    queue = make(lease_seconds=LEASE_SECONDS)
    names = queue.enqueue_many([b"x"] * 3)
    (held,) = queue.take()
    redis.config_set("maxmemory", "1")
    try:
        with pytest.raises(QueueUnavailable, match=r"OOM|memory"):
            queue.enqueue(b"one more")
        clock.advance(100)
        assert expiry_of(held) == pytest.approx(100 + LEASE_SECONDS, abs=0.001)
        (taken,) = queue.complete(held, b"1", take=1)
        queue.complete(taken, b"2")
        (last,) = queue.take()
        queue.fail(last, after_seconds=0)
        (again,) = queue.take()
        with pytest.raises(WaitTimedOut):
            queue.wait(names[2], timeout_seconds=0)
        queue.complete(again, b"3")
        assert [queue.wait(name) for name in names] == [b"1", b"2", b"3"]
    finally:
        redis.config_set("maxmemory", "0")
    assert queue.inspect().counters.lost == 0
