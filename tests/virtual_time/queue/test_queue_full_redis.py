"""Calls that settle nothing, on a Redis at `maxmemory`."""

import pytest

from trimtab import RequestExpired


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
