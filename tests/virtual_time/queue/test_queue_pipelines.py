"""Queue counters read through the caller's own pipeline: any client or protocol, a cluster, a restarted Redis."""

import pytest
from redis import Redis

from trimtab.queue import Discontinuity, Window, between, inspect_command, parse_inspection


@pytest.fixture(params=[(False, 2), (True, 2), (True, 3)], ids=["bytes", "text", "text, RESP3"])
def read(request, server, policy):
    decode, protocol = request.param
    with Redis(port=server.port, decode_responses=decode, protocol=protocol) as client:

        def reading():
            pipeline = client.pipeline(transaction=False)
            pipeline.get("another key")
            pipeline.execute_command(*inspect_command(policy))
            return parse_inspection(pipeline.execute()[1])

        yield reading


def test_two_pipeline_readings_give_the_activity_between_them(read, make, clock):
    queue = make()
    queue.set_limit(3)
    queue.enqueue_many([b"before"] * 2)
    (held,) = queue.take(1)
    before = read()
    assert (before.limit, before.waiting, before.in_flight) == (3, 1, 1)
    queue.enqueue_many([b"within"] * 3)
    jobs = queue.take(5)
    clock.advance(1)
    queue.complete(jobs[0])
    queue.fail(jobs[1], "no use", retry=False)
    clock.advance(1)
    window = between(before, read())
    assert isinstance(window, Window)
    assert (window.arrivals, window.starts, window.completions, window.failures, window.dead) == (3, 2, 1, 1, 1)
    assert window.mean_in_flight == pytest.approx(2), "three jobs for one second, then one for another"
    assert sum(window.service.values()) == 1
    assert not held.lost
    assert (window.seconds, window.mean_service_seconds) == pytest.approx((2, 1))


def test_pipeline_reading_matches_inspect(read, make, clock):
    queue = make()
    queue.enqueue_many([b"x"] * 4)
    queue.complete(queue.take(3)[0])
    mine = read()
    clock.advance(1)
    own = queue.inspect()
    window = between(mine, own)
    assert isinstance(window, Window)
    assert mine.counters.since == own.counters.since > 0
    assert (mine.counters.completions, mine.in_flight, mine.slots_in_use) == (1, 2, own.slots_in_use)


def test_counter_reset_is_detected_even_if_the_new_values_are_higher(read, make, redis, clock):
    queue = make()
    queue.enqueue(b"x")
    before = read()
    for key in redis.scan_iter(f"{queue.protocol.keys.prefix}:*"):
        redis.delete(key)
    clock.advance(1)
    queue.enqueue_many([b"x"] * 10)
    assert between(before, read()) == Discontinuity("the counters began anew")


def test_an_unused_queue_reads_as_zeros_and_its_first_request_is_counted(read, make, clock):
    before = read()
    assert (before.limit, before.waiting, before.counters.since) == (5, 0, 0.0)
    make().enqueue(b"x")
    clock.advance(1)
    window = between(before, read())
    assert isinstance(window, Window)
    assert window.arrivals == 1


def test_key_of_the_wrong_type_gives_a_descriptive_error(read, policy, redis):
    redis.set(f"trimtab:{{{policy}}}:queue:model_requests:counters", "text")
    with pytest.raises(Exception, match="WRONGTYPE"):
        read()
