"""A Redis at `maxmemory`, and results that it can never store."""

import pytest

from trimtab import QueueFull, QueueUnavailable, RequestExpired

MB = 1 << 20


def test_a_sweep_succeeds_and_expires_requests_when_redis_is_full(make, redis, clock):
    queue = make()
    queue.enqueue(b"in flight")
    (job,) = queue.take()
    name = queue.enqueue(b"waiting", deadline=20)
    redis.config_set("maxmemory", 1)
    try:
        for _ in range(5):
            clock.advance(5)
            queue.step([], 0)
        with pytest.raises(RequestExpired):
            queue.wait(name, timeout_seconds=0)
        queue.complete(job, b"done")
    finally:
        redis.config_set("maxmemory", 0)


@pytest.fixture
def fill(redis):
    """A function that sets `maxmemory` until the end of the test. An empty Redis uses about 1 MB."""
    yield lambda max_bytes: redis.config_set("maxmemory", max_bytes)
    redis.config_set("maxmemory", 0)


def work_until_paused(queue, result):
    """Complete one job at a time until none starts, and return their ids."""
    names = []
    while jobs := queue.take():
        queue.complete(jobs[0], result)
        names.append(jobs[0].id)
    return names


def test_a_full_redis_refuses_a_new_request_and_recognises_a_known_one(make, fill):
    queue = make()
    queue.enqueue(b"x", id="small")
    fill(1)
    with pytest.raises(QueueFull, match="maxmemory") as refusal:
        queue.enqueue(b"x")
    assert isinstance(refusal.value, QueueUnavailable)
    assert (refusal.value.depth, queue.enqueue(b"x", id="small")) == (1, "small")


@pytest.mark.parametrize("relief", ["deleted", "expired", "more memory"])
def test_no_job_starts_while_results_fill_redis(make, clock, fill, caplog, relief):
    queue = make()
    queue.enqueue_many([b"x"] * 50)
    fill(10 * MB)
    names = work_until_paused(queue, bytes(MB))
    assert 3 < len(names) < 13
    assert queue.take() == []
    assert sum("Redis is at maxmemory" in message for message in caplog.messages) == 1
    if relief == "deleted":
        queue.delete_many(names)
    elif relief == "expired":
        clock.advance(1200)
    else:
        fill(30 * MB)
    assert queue.take()


@pytest.mark.slow(except_for=["asyncio-524288"])
@pytest.mark.parametrize("result_bytes", [0, MB // 2, MB // 2 + 1000])
def test_a_redis_that_is_full_of_payloads_drains(make, fill, result_bytes):
    queue = make()
    queue.enqueue_many([bytes(MB // 2)] * 40)
    fill(5 * MB)
    assert len(work_until_paused(queue, bytes(result_bytes))) == 40


@pytest.mark.parametrize("relief", ["deleted", "expired"])
def test_a_redis_that_stays_full_goes_on_once_the_results_are_gone(make, redis, clock, fill, relief):
    queue = make()
    queue.enqueue_many([b"x"] * 3)
    redis.setrange("another application", 8 * MB, "x")
    fill(4 * MB)
    for _ in range(3):
        (name,) = work_until_paused(queue, bytes(2 * MB))
        if relief == "deleted":
            redis.delete(queue.protocol.keys.wake)
            queue.delete(name)
            assert redis.exists(queue.protocol.keys.wake)
        else:
            clock.advance(1200)


@pytest.mark.parametrize("limit", ["maxmemory", "proto-max-bulk-len"])
def test_a_result_that_can_never_be_stored_fails_only_its_own_job(make, redis, limit):
    queue = make()
    names = queue.enqueue_many([b"x"] * 4)
    jobs = queue.take(3)
    (before,) = redis.config_get(limit).values()
    redis.config_set(limit, 20 * MB)
    try:
        (taken,) = queue.complete_many(zip(jobs, [b"", bytes(21 * MB), bytes(2 * MB)], strict=True), take=1)
    finally:
        redis.config_set(limit, before)
    statuses = queue.statuses(names)
    assert [status.state for status in statuses] == ["succeeded", "failed", "succeeded", "running"]
    assert "22,020,096 bytes is too large" in statuses[1].reason
    assert (limit in statuses[1].reason, taken.id) == (True, names[3])
