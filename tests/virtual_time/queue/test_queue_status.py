"""The status of requests, deleting their results, and following their endings."""

import pytest

from trimtab import QueueFull, UnknownRequest
from trimtab.contract import JOBS_QUEUE, Keys
from trimtab.queue import Request, inspect_command, parse_inspection

ENDINGS = ("succeeded", "failed", "cancelled", "cancelled in flight", "expired")


def end(queue, clock, ending, **options):
    """Enqueue the request `a:1`, and end it in this way two seconds later."""
    queue.enqueue(b"x", id="a:1", deadline=1.5, **options)
    clock.advance(1)
    jobs = queue.take() if ending in ("succeeded", "failed", "cancelled in flight") else []
    clock.advance(1)
    if ending == "succeeded":
        queue.complete(jobs[0], b"line 1\nline 2")
    elif ending == "failed":
        queue.fail(jobs[0], "no such model", retry=False)
    elif ending == "expired":
        queue.step([], 0)
    else:
        assert queue.cancel_many(["a:1", "unknown"]) == 1
        queue.release(jobs)


@pytest.mark.parametrize("ending", ENDINGS)
def test_an_ended_request_has_its_state_and_times(make, clock, ending):
    queue, start = make(), clock.time()
    end(queue, clock, ending)
    status = queue.status("a:1")
    has_started = ending not in ("cancelled", "expired")
    assert (status.id, status.state, status.position, status.attempts) == ("a:1", ending.split()[0], None, has_started)
    assert (status.enqueued_at - start, status.finished_at - start) == pytest.approx((0, 2), abs=0.001)
    assert status.started_at == (pytest.approx(start + 1, abs=0.001) if has_started else None)
    assert status.reason == ("no such model" if ending == "failed" else None)


def test_positions_are_the_order_in_which_requests_start(make, clock):
    queue = make(default_limit=100)
    names = queue.enqueue_many([Request(b"", due=60), Request(b""), Request(b"", priority=1), Request(b"", due=30)])
    assert [status.position for status in queue.statuses(names)] == [4, 2, 1, 3]
    assert queue.status(names[1]).enqueued_at == pytest.approx(clock.time(), abs=0.001)
    jobs = queue.take(4)
    assert [names.index(job.id) for job in jobs] == [2, 1, 3, 0]
    assert {(status.state, status.position, status.attempts) for status in queue.statuses(names)} == {
        ("running", None, 1)
    }


def test_a_delayed_release_uses_no_attempt_and_keeps_the_position(make, clock):
    queue = make()
    first, _ = queue.enqueue_many([b"first", b"second"])
    queue.release(queue.take(), after_seconds=5)
    status = queue.status(first)
    assert (status.state, status.position, status.attempts) == ("queued", 1, 0)
    clock.advance(4)
    (second,) = queue.take(2)
    clock.advance(1)
    assert [(job.id, job.attempt) for job in queue.take(2)] == [(first, 1)]
    assert second.payload == b"second"


def test_a_lost_workers_request_is_queued_before_any_sweep(make, clock):
    lost, queue = make(), make()
    name = queue.enqueue(b"x")
    lost.take()
    lost.close()
    clock.advance(11)
    assert (queue.status(name).state, queue.status(name).position) == ("queued", 1)


def test_an_overdue_request_is_expired_and_can_be_deleted_before_any_sweep(make, clock):
    queue = make()
    name = queue.enqueue(b"x", deadline=5)
    clock.advance(4)
    assert (queue.status(name).state, queue.delete(name)) == ("queued", False)
    clock.advance(2)
    assert (queue.status(name).state, queue.delete(name)) == ("expired", True)
    assert (queue.statuses([name]), queue.take(), queue.inspect().counters.expired) == ([None], [], 1)


@pytest.mark.parametrize(
    ("length", "result"), [(0, b""), (3, b"lin"), (99, b"line 1\nline 2"), (None, b"line 1\nline 2")]
)
def test_statuses_include_as_much_of_a_result_as_is_asked_for(make, clock, length, result):
    queue = make()
    end(queue, clock, "succeeded")
    *unknown, status = queue.statuses(["unknown"] * 600 + ["a:1"], result_bytes=length)
    assert (unknown, status.result) == ([None] * 600, result)


def test_a_dead_letter_is_failed_after_its_result_has_expired(make, clock):
    queue = make(result_ttl_seconds=1)
    end(queue, clock, "failed")
    died_at = clock.time()
    clock.advance(5)
    status = queue.status("a:1")
    assert (status.state, status.reason, status.attempts) == ("failed", "no such model", 1)
    assert status.finished_at == pytest.approx(died_at, abs=0.002)


def test_a_refused_resend_leaves_the_dead_letter(make, clock):
    queue = make(max_length=1)
    end(queue, clock, "failed")
    queue.enqueue(b"fills the queue")
    with pytest.raises(QueueFull):
        queue.enqueue(b"x", id="a:1")
    assert queue.status("a:1").state == "failed"


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_deleted_request_is_unknown_and_its_id_is_free(make, clock, ending):
    queue = make()
    end(queue, clock, ending)
    assert (queue.delete("a:1"), queue.delete("a:1"), queue.dead_letters()) == (True, False, [])
    with pytest.raises(UnknownRequest):
        queue.status("a:1")
    queue.enqueue(b"another payload", id="a:1")
    assert queue.status("a:1").state == "queued"


def test_pending_requests_are_not_deleted(make):
    queue = make()
    names = queue.enqueue_many([b"running", b"queued"])
    (job,) = queue.take()
    assert queue.delete_many(names) == 0
    assert [other.payload for other in queue.complete(job, b"result", take=1)] == [b"queued"]


def test_results_still_expire_after_the_only_one_was_deleted(make, clock):
    queue = make(result_ttl_seconds=1000)
    deleted, kept = queue.enqueue_many([b"", b""])
    queue.complete(queue.take()[0], b"result")
    assert queue.wait(deleted, delete=True) == b"result"
    queue.complete(queue.take()[0])
    assert [status is None for status in queue.statuses([deleted, kept])] == [True, False]
    clock.advance(2000)
    assert queue.statuses([kept]) == [None]


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_followed_request_moves_to_the_ended_set(make, clock, redis, ending):
    queue = make()
    keys = queue.protocol.keys
    redis.sadd(keys.followed, "a:1", "other")
    end(queue, clock, ending)
    assert (redis.smembers(keys.followed), redis.smembers(keys.ended)) == ({b"other"}, {b"a:1"})


@pytest.mark.parametrize("priority", [0, 1000])
@pytest.mark.parametrize("ending", ["succeeded", "cancelled", "expired"])
def test_a_deferred_result_lasts_until_due_plus_the_ttl(make, clock, redis, ending, priority):
    producer, queue = make(), make()
    end(producer, clock, ending, due="8h", priority=priority)
    producer.close()
    clock.advance(8 * 3600 + 590)
    assert queue.status("a:1").state == ending
    clock.advance(5 * 3600)
    assert queue.statuses(["a:1"]) == [None]
    assert not redis.exists(queue.protocol.keys.needed)


def test_deferred_results_share_a_few_hashes(make, redis):
    queue = make(default_limit=1000)
    queue.enqueue_many([Request(b"", due=n * n * 120) for n in range(500)])
    queue.complete_many([(job, b"") for job in queue.take(500)])
    assert 10 < redis.scard(queue.protocol.keys.results) < 50


def test_a_cancellation_is_kept_as_long_as_a_result(make, clock):
    queue = make(result_ttl_seconds=86_400)
    queue.cancel(queue.enqueue(b"", id="a"))
    clock.advance(86_000)
    assert queue.status("a").state == "cancelled"


def test_the_queue_of_http_jobs_has_a_limit_of_its_own(make, redis, policy):
    jobs, other = make(name=JOBS_QUEUE), make()
    other.set_limit(1)
    jobs.set_limit(3)
    jobs.enqueue_many([b""] * 5)
    assert (len(jobs.take(5)), redis.get(Keys(policy).limit)) == (3, b"1")
    assert parse_inspection(redis.execute_command(*inspect_command(policy, JOBS_QUEUE))).limit == 3
