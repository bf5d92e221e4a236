"""What is given up is bounded, comes back in whole numbers, and never as an empty payload."""

import pytest
from support.redis_lab import Proxy

from trimtab.errors import RequestDead
from trimtab.queue.protocol import Request


def bury(queue, count, payload=b"x"):
    """Fail the given number of requests permanently, and return their ids, oldest first."""
    names = []
    for first in range(0, count, 500):
        names += queue.enqueue_many([payload] * min(500, count - first))
        queue.settle([(b"dead", job, b"bad deploy") for job in queue.take(500)])
    return names


def test_a_payload_that_redis_evicted_is_never_handed_out(make, redis):
    queue = make()
    names = queue.enqueue_many([Request(b"gone", id="mine"), Request(b"gone too")])
    redis.delete(queue.protocol.keys.requests)
    kept = queue.enqueue(b"kept")
    (job,) = queue.take(5)
    assert job.payload == b"kept"
    queue.complete(job, b"well")
    for name in names:
        with pytest.raises(RequestDead, match="payload lost"):
            queue.wait(name)
    assert queue.wait(kept) == b"well"
    seen = queue.inspect()
    assert (seen.dead, seen.in_flight, seen.slots_in_use, seen.counters.starts) == (2, 0, 0, 1)
    assert queue.requeue(names) == 0, "there is nothing to try again"


def test_dead_letters_are_bounded_and_the_oldest_go(make, redis):
    queue = make(default_limit=500, max_dead_letters=100)
    names = bury(queue, 1200)
    assert {letter.id for letter in queue.dead_letters(count=1000)} < set(names[-500:])
    assert queue.inspect().dead == 100
    assert redis.hlen(queue.protocol.keys.requests) == redis.hlen(queue.protocol.keys.reasons) == 100
    assert queue.inspect().counters.dead == 1200


def test_dead_letters_expire(make, redis, clock):
    queue = make(dead_letter_ttl_seconds=60)
    bury(queue, 3)
    for seconds, expected in ((55, 3), (5, 0)):  # they are checked every five seconds
        clock.advance(seconds)
        assert queue.take() == []
        assert queue.inspect().dead == expected
    assert redis.hlen(queue.protocol.keys.requests) == 0


@pytest.mark.slow
def test_many_dead_letters_are_requeued_in_bounded_batches(make, redis):
    """As after an outage. No one call may hold Redis for long, and the number is the true one."""
    count = 10_000
    queue = make(default_limit=500, max_dead_letters=count, max_length=None)
    names = bury(queue, count)
    assert len(queue.dead_letters(count=count)) == count
    redis.config_resetstat()
    assert queue.requeue([*names, "no such"]) == count
    assert redis.info("commandstats")["cmdstat_evalsha"]["calls"] > count / 500
    seen = queue.inspect()
    assert (seen.waiting, seen.dead, seen.counters.requeued) == (count, 0, count)


def test_requeue_returns_the_same_count_after_a_lost_reply(make, server):
    names = bury(make(default_limit=10), 10)
    with Proxy(server.port) as proxy:
        queue = make(redis=proxy.url)
        queue.inspect()  # connected
        proxy.drop_replies()
        assert queue.requeue(names[:6]) == 6
        proxy.drop_replies()
        assert queue.purge(names) == 4
        assert proxy.dropped == 2
