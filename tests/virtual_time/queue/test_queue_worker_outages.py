"""Both worker loops apply the outage backoff, against a real Redis."""

import itertools
import threading
from queue import SimpleQueue

import pytest
from support.queue_forms import Worker

from trimtab.queue.outage import OutageBackoff


def fail(_):
    raise RuntimeError("the device is gone")


@pytest.fixture
def pauses(monkeypatch):
    """Receives an item each time that a thread or task is told to wait for its turn."""
    seen, claim_turn = SimpleQueue(), OutageBackoff.claim_turn

    def record(backoff, now):
        seconds = claim_turn(backoff, now)
        if seconds:
            seen.put(seconds)
        return seconds

    monkeypatch.setattr(OutageBackoff, "claim_turn", record)
    return seen


def test_jobs_keep_their_attempts_through_an_outage(make, clock):
    queue, calls = make(), itertools.count(1)
    names = queue.enqueue_many([b"x"] * 5)

    def handle(job):
        if next(calls) <= 5:
            fail(job)
        clock.advance(2)  # ends the delays of the returned jobs
        return b"%d" % job.attempt

    queue.enqueue(b"after the outage")
    with Worker(queue, handle, blocks=True):
        assert [queue.wait(name) for name in names] == [b"2", *[b"1"] * 4]


def test_paused_worker_takes_no_more_jobs_and_stops_at_once(make, pauses):
    queue = make()
    queue.enqueue_many([b"x"] * 100)
    with Worker(queue, fail):  # the clock stands still, so only `stop` can end the pause
        pauses.get()
    counters = queue.inspect().counters
    assert (counters.failures, counters.released) == (1, 33), "the first failure, a scan of 32, and one turn"


@pytest.mark.parametrize("form", ["threads"])
def test_paused_thread_returns_the_rest_of_its_batch(make, pauses):
    queue = make()
    queue.enqueue_many([b"x"] * 100)
    with Worker(queue, fail, batch=5):
        pauses.get()
        pauses.get()  # it asks again after returning its jobs
        assert queue.inspect().in_flight == 0


@pytest.mark.parametrize(("others_complete", "dies"), [(False, True), (True, False)], ids=["alone", "beside another"])
def test_requests_die_after_outage_seconds_unless_another_worker_completes_jobs(make, clock, others_complete, dies):
    queue, other, calls, over = make(outage_seconds=30), make(), itertools.count(1), threading.Event()
    queue.enqueue_many([b"x"] * 100)

    def fail_slowly(job):
        clock.advance(2)
        if others_complete:
            other.enqueue(b"urgent", priority=1000)
            other.complete(other.take()[0])
        if next(calls) == 50:
            over.set()
        fail(job)

    with Worker(queue, fail_slowly, blocks=True):
        over.wait()
    assert bool(queue.inspect().dead) is dies


def test_timeouts_of_different_requests_are_an_outage(make, clock):
    queue, started, released = make(backoff_seconds=1000), SimpleQueue(), threading.Event()

    def hang(job):
        started.put(job)
        released.wait()

    queue.enqueue_many([b"x"] * 3)
    with Worker(queue, hang, blocks=True, timeout_seconds=30):
        for _ in range(2):
            started.get()
            clock.advance(30)
        started.get()
        counters = queue.inspect().counters
        released.set()
    assert (counters.failures, counters.released) == (1, 1)
