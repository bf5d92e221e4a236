"""The queue survives Redis' clock going backwards: through NTP, a resumed machine or a failover."""

import pytest
from support.queue_forms import stop_renewing

from trimtab.errors import RequestExpired


@pytest.mark.parametrize("step", [-30, -3600])
def test_timers_still_expire_after_the_server_clock_is_set_back(make, clock, step):
    lost, slow = make(lease_seconds=1), make(lease_seconds=600)
    queue = make(default_limit=6, lease_seconds=2)
    ids = queue.enqueue_many([b"lost"] * 3)
    lost.take(3)
    stop_renewing(lost)
    retried = queue.enqueue(b"retried")
    queue.fail(queue.take()[0], after_seconds=1)
    queue.enqueue_many([b"slow", b"live"])
    (held,) = slow.take()
    (live,) = queue.take()
    late = queue.enqueue(b"late", deadline=1)
    clock.step_wall_clock(step)
    queue.step([], 0)  # the first call after the step moves all expiry times
    clock.advance(0.5)
    queue.step([], 0)
    seen = queue.inspect()
    assert (seen.in_flight, seen.delayed, seen.waiting) == (5, 1, 1)
    clock.advance(0.5)
    jobs = queue.take(5)
    assert {job.id for job in jobs} == {*ids, retried}
    with pytest.raises(RequestExpired):
        queue.wait(late)
    clock.advance(60)
    queue.step([], 0)
    queue.complete(live)
    slow.complete(held)  # a longer lease lasts as long as it was told
