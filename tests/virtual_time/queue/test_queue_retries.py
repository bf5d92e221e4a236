"""Calls that Redis does not answer, and requests that are retried after a delay or expire."""

import pytest
from support.redis_lab import Proxy

from lab.clock import START
from trimtab.errors import QueueUnavailable, RequestExpired
from trimtab.queue import protocol


@pytest.fixture
def proxy(server):
    with Proxy(server.port) as proxy:
        yield proxy


def test_lost_replies_neither_lose_nor_duplicate_requests(make, proxy):
    queue = make(redis=proxy.url)
    queue.inspect()  # connected
    proxy.drop_replies()
    name = queue.enqueue(b"x")
    proxy.drop_replies()
    (job,) = queue.take()
    assert job.attempt == 1, "the lease that the lost reply carried is handed out again"
    proxy.drop_replies()
    queue.complete(job, b"y")
    assert queue.wait(name) == b"y"
    seen = queue.inspect().counters
    assert proxy.dropped == 3
    assert (seen.arrivals, seen.starts, seen.completions) == (1, 1, 1)


def test_a_lost_reply_to_a_fused_call_settles_once_and_takes_once(make, proxy):
    queue = make(redis=proxy.url)
    queue.enqueue_many([b"1", b"2", b"3"])
    (one,) = queue.take()
    proxy.drop_replies()
    (two,) = queue.complete(one, b"", take=1)
    assert two.payload == b"2"
    assert queue.inspect().in_flight == 1


def test_an_unreachable_redis_is_one_clear_error(make, proxy, clock):
    queue = make(redis=proxy.url, timeout_seconds=5)
    proxy.drop_replies(1000)
    with pytest.raises(QueueUnavailable, match=r"^Redis: "):
        queue.enqueue(b"x")
    pauses = [0.01, 0.02, 0.04, 0.08, 0.16, 0.32, *[0.5] * 8]  # one more would pass the timeout
    assert clock.elapsed == pytest.approx(sum(pauses))
    assert proxy.dropped == len(pauses) + 1


@pytest.mark.parametrize(("jitter", "delays"), [(min, [4, 8, 16, 30]), (max, [12, 24, 48, 90])], ids=["least", "most"])
def test_backoff_doubles_up_to_a_minute_with_jitter_of_half(make, clock, monkeypatch, jitter, delays):
    monkeypatch.setattr(protocol.random, "uniform", jitter)
    queue = make(backoff_seconds=8, max_attempts=5)
    queue.enqueue(b"x")
    (job,) = queue.take()
    for delay in delays:
        queue.fail(job)
        clock.advance(delay - 0.125)
        assert queue.take() == []
        clock.advance(0.125)
        (job,) = queue.take()
    assert job.attempt == 5


def test_a_waiting_worker_takes_a_deferred_job_as_soon_as_its_delay_ends(make, clock):
    queue = make(lease_seconds=30)
    queue.enqueue(b"x")
    queue.fail(queue.take()[0], after_seconds=42.5)
    (job,) = queue.take(wait_seconds=3600)
    assert (job.attempt, clock.elapsed) == (2, 42.5)


def test_take_waits_for_exactly_wait_seconds_on_an_empty_queue(make, clock):
    assert make(lease_seconds=30).take(wait_seconds=12.5) == []
    assert clock.elapsed == 12.5


@pytest.mark.parametrize(("waited_seconds", "started"), [(59.999, 1), (60, 0)])
def test_a_request_starts_only_before_its_deadline(make, clock, waited_seconds, started):
    queue = make()
    queue.enqueue(b"x", deadline=60)
    clock.advance(waited_seconds)
    assert len(queue.take()) == started
    assert queue.inspect().counters.expired == 1 - started


def test_a_running_job_may_finish_after_its_deadline(make, clock):
    queue = make()
    name = queue.enqueue(b"x", deadline=5)
    (job,) = queue.take()
    assert job.deadline_at == START + 5
    clock.advance(60)
    queue.complete(job, b"late")
    assert queue.wait(name) == b"late"


def test_a_request_expires_during_its_backoff(make, clock):
    queue = make()
    name = queue.enqueue(b"x", deadline=5)
    queue.fail(queue.take()[0], after_seconds=10)
    clock.advance(5)
    assert queue.take() == []
    with pytest.raises(RequestExpired):
        queue.wait(name)
    assert queue.inspect().delayed == 0
