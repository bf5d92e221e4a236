"""The queues of formats 1 and 2 open whole. `support/stored_queues.py` describes their requests."""

import pytest
from support.queue_forms import FORMS, open_queue
from support.stored_queues import POLICY, RELEASE_BY_FORMAT, restore_queue

from trimtab import RequestDead, RequestExpired, WaitTimedOut
from trimtab.queue import async_transport, transport
from trimtab.queue.notifier import WorkNotifier

NEVER_SECONDS = 1_000_000
CENTURY_SECONDS = 100 * 365 * 86_400
UNUSUAL_ID = "waiting-4: any é id"


@pytest.fixture(params=RELEASE_BY_FORMAT)
def redis(request, virtual_redis, clock):
    """A client of a Redis that holds a stored queue, one second after it was recorded."""
    with virtual_redis.client() as client:
        clock.step_wall_clock(restore_queue(client, request.param) + 1 - clock.time())
        yield client


@pytest.fixture(params=FORMS)
def queue(request, redis, virtual_redis, clock, monkeypatch):  # noqa: ARG001 - the keys must be loaded first
    monkeypatch.setattr(WorkNotifier, "listen", lambda _: None)  # its subscriber polls in real time
    for module in (transport, async_transport):
        monkeypatch.setattr(module, "CALL_SECONDS", NEVER_SECONDS)
    url = f"{virtual_redis.url}?socket_timeout={NEVER_SECONDS}"
    with open_queue(request.param, POLICY, redis=url, _clock=clock) as opened:
        yield opened


def drain(queue):
    """Complete every request that may start now, and return their ids, attempts, costs and payloads in that order."""
    jobs = queue.take(32)
    queue.complete_many((job, b"ok") for job in jobs)
    return [(job.id, job.attempt, job.cost, job.payload) for job in jobs]


def sizes(queue):
    seen = queue.inspect()
    return {"waiting": seen.waiting, "delayed": seen.delayed, "slots": seen.slots_in_use, "dead": seen.dead}


def test_the_stored_requests_and_counters_are_reported_before_and_after_the_first_write(queue):
    before = queue.inspect()
    assert sizes(queue) == {"waiting": 5, "delayed": 2, "slots": 5, "dead": 1}
    assert (before.in_flight, before.limit, before.oldest_seconds) == (2, 32, pytest.approx(1.07, abs=0.01))
    assert (before.counters.arrivals, before.counters.completions, before.counters.failures) == (14, 3, 3)
    queue.resume()
    after = queue.inspect()
    assert sizes(queue) == {"waiting": 5, "delayed": 2, "slots": 5, "dead": 1}
    assert (after.oldest_seconds, after.counters) == (before.oldest_seconds, before.counters)
    assert [running.id for running in after.running] == ["lost-0", "running-0"]


def test_stored_outcomes_are_returned(queue):
    assert [queue.wait(f"done-{n}") for n in range(3)] == [b"answer to question %d" % n for n in range(3)]
    with pytest.raises(RequestDead, match="no such model"):
        queue.wait("dead-0")
    with pytest.raises(RequestExpired):
        queue.wait("expired-0")
    with pytest.raises(WaitTimedOut):
        queue.wait("running-0", timeout_seconds=0)


def test_each_stored_request_has_its_status(queue):
    states = {
        "done-0": "succeeded",
        "dead-0": "failed",
        "expired-0": "expired",
        "running-0": "running",
        "delayed-0": "queued",
        UNUSUAL_ID: "queued",
    }
    assert {status.id: status.state for status in queue.statuses(states)} == states


def test_each_unfinished_request_starts_once_in_order_and_at_its_time(queue, clock):
    assert drain(queue) == [
        ("waiting-1", 1, 1, b"overtakes"),
        ("lost-0", 2, 2, b"the worker was lost"),
        ("waiting-0", 1, 1, b"first"),
        ("waiting-2", 1, 4, b"costs"),
        ("waiting-3", 1, 1, b"has a deadline"),
        (UNUSUAL_ID, 1, 1, bytes(range(256))),
        ("retried-0", 2, 1, b"failed once"),
    ]
    clock.step_wall_clock(86_400)
    assert drain(queue) == []
    assert sizes(queue) == {"waiting": 0, "delayed": 1, "slots": 3, "dead": 1}
    clock.step_wall_clock(CENTURY_SECONDS)
    assert drain(queue) == [("delayed-0", 2, 1, b"fails for long"), ("running-0", 2, 3, b"runs")]


def test_a_stored_lease_counts_against_the_limit_with_its_cost(queue):
    queue.set_limit(4)
    assert [job.id for job in queue.take(32)] == ["waiting-1"]


def test_a_stored_deadline_still_applies(queue, clock):
    queue.pause()
    clock.step_wall_clock(CENTURY_SECONDS)
    queue.take()
    assert queue.status("waiting-3").state == "expired"


def test_a_stored_id_is_not_enqueued_again(queue):
    queue.enqueue(b"first", id="waiting-0")
    queue.enqueue(b"question 0", id="done-0")
    assert queue.inspect().counters.arrivals == 14


def test_stored_requests_can_be_cancelled_and_deleted(queue):
    assert queue.cancel_many(["waiting-0", "delayed-0", "running-0"]) == 3
    assert queue.delete_many(["done-0", "dead-0"]) == 2
    assert queue.statuses(["done-0", "dead-0"]) == [None, None]
    assert "waiting-0" not in [name for name, *_ in drain(queue)]


def test_a_stored_dead_letter_can_be_read_and_requeued(queue):
    (letter,) = queue.dead_letters()
    assert (letter.id, letter.attempts, letter.payload) == ("dead-0", 1, b"malformed")
    assert letter.reason == "no such model\nat all"
    assert queue.requeue(["dead-0"]) == 1
    assert ("dead-0", 1, 2, b"malformed") in drain(queue)
    assert queue.wait("dead-0") == b"ok"
