"""Deferrable jobs: interactive requests go first, then the earliest deadline, and nearly late jobs get a share."""

from datetime import timedelta

import pytest

from trimtab import QueueFull, RequestExpired
from trimtab.contract import Keys
from trimtab.queue import Request, protocol


def names(jobs):
    return [job.payload.decode() for job in jobs]


def test_deferred_requests_start_after_normal_ones_in_order_of_due_time(make):
    queue = make(default_limit=10)
    for name, due in (("tomorrow", 86_400), ("tonight", 3600), ("now", None), ("soon", 60), ("and now", None)):
        queue.enqueue(name.encode(), due=due)
    assert [names(queue.take()) for _ in range(2)] == [["now"], ["and now"]]
    assert names(queue.take(5)) == ["soon", "tonight", "tomorrow"]


HOUR = timedelta(hours=1)


@pytest.mark.parametrize(
    "due",
    [
        3600,
        3600.0,
        "3600",
        "1h",
        " 60m ",
        HOUR,
        pytest.param(lambda now: now + HOUR, id="date"),
        pytest.param(lambda now: now.astimezone().replace(tzinfo=None) + HOUR, id="date of this machine"),
        pytest.param(lambda now: f"{now + HOUR}", id="text"),
    ],
)
def test_due_accepts_seconds_durations_and_dates(make, clock, monkeypatch, due):
    queue = make()
    monkeypatch.setattr(protocol, "SYSTEM_CLOCK", clock)
    queue.enqueue(b"x", due=due(clock.now()) if callable(due) else due)
    (seen,) = queue.inspect().due
    assert seen.at == pytest.approx(clock.time() + 3600, abs=0.001)


@pytest.mark.parametrize("due", ["tomorrow", "8 o'clock", float("nan"), float("inf"), 1e9, object()])
def test_invalid_due_time_is_rejected(make, due):
    with pytest.raises(ValueError, match="it is seconds from now"):
        make().enqueue(b"x", due=due)


def test_deferred_request_does_not_count_as_backlog(make, policy, redis):
    queue = make()
    queue.enqueue(b"x", due=3600)
    assert redis.zcard(Keys(policy).queue("model_requests").waiting) == 0
    seen = queue.inspect()
    assert (seen.waiting, seen.counters.arrivals, seen.oldest_seconds) == (1, 1, 0.0)
    queue.complete(*queue.take())
    assert queue.inspect().counters.waited_seconds == 0.0  # nobody waited for it


def test_released_deferred_request_stays_deferred(make):
    queue = make(default_limit=10)
    queue.enqueue(b"later", id="later", due=3600)
    for put_down in (queue.release, lambda jobs: queue.fail(jobs[0], after_seconds=0)):
        jobs = queue.take()
        put_down(jobs)
        queue.enqueue(b"now")
        (now,) = queue.take()
        assert now.payload == b"now"
        queue.complete(now)
        assert [step.requests for step in queue.inspect().due] == [1]
    (job,) = queue.take()
    assert job.attempt == 2


def test_deferred_request_can_be_cancelled_and_can_expire(make, clock):
    queue = make()
    assert queue.cancel(queue.enqueue(b"x", due=3600))
    late = queue.enqueue(b"x", due=3600, deadline=60)
    clock.advance(60)
    assert queue.take() == []
    with pytest.raises(RequestExpired):
        queue.wait(late)
    assert (queue.inspect().waiting, queue.inspect().due) == (0, ())


def test_deferred_request_is_deduplicated_by_id(make):
    queue = make()
    for _ in range(2):
        queue.enqueue(b"x", id="one", due=3600)
    assert queue.inspect().waiting == 1


def test_deferred_requests_do_not_use_up_max_length_of_normal_ones(make):
    queue = make(max_length=5)
    queue.enqueue_many([Request(b"x", due=3600) for _ in range(5)])
    with pytest.raises(QueueFull):
        queue.enqueue(b"x", due=3600)
    queue.enqueue_many([b"x"] * 5)
    with pytest.raises(QueueFull):
        queue.enqueue(b"x")


def test_urgent_deferred_requests_get_a_share_of_the_starts(make, clock):
    queue = make(default_limit=1, max_length=None)
    queue.enqueue(b"first")
    (job,) = queue.take()
    clock.advance(1)  # a request takes so long
    queue.complete(job)
    queue.enqueue_many([Request(b"due", due=0.01)] * 20)
    queue.enqueue_many([b"now"] * 100)
    started = []
    for _ in range(40):
        (job,) = queue.take()
        started.append(job.payload)
        queue.complete(job)
    assert started.count(b"due") == 10


def test_inspect_reports_due_times_and_whether_they_can_be_met(make, clock):
    queue = make(default_limit=2)
    queue.enqueue(b"x")
    (job,) = queue.take()
    clock.advance(0.1)
    queue.complete(job)
    assert queue.inspect().due == ()
    for due, count in ((100, 10), (1000, 10), (1010, 10), (5000, 300)):
        queue.enqueue_many([Request(b"x", due=due) for _ in range(count)])
    seen = queue.inspect()
    assert [(round((step.at - seen.at) / 10) * 10, step.requests, step.in_time) for step in seen.due] == [
        (100, 10, True),
        (1000, 20, True),
        (5000, 300, True),
    ]
    queue.enqueue_many([Request(b"x", due=0.01) for _ in range(100)])
    assert [step.in_time for step in queue.inspect().due][:1] == [False]
    queue.set_limit(0)
    assert {step.in_time for step in queue.inspect().due} == {None}
