"""A worker reports an outage, and then keeps its log quiet."""

import pytest
from support.log_rate import assert_logged_quietly, record_lines

from trimtab.queue.worker import Outcomes


def test_failing_renewals_are_logged_quietly(make, clock, redis, caplog):
    queue = make()
    queue.enqueue(b"x")
    (job,) = queue.take()
    started_at = clock.monotonic()
    redis.execute_command("ACL", "SETUSER", "default", "-evalsha")
    try:
        with record_lines(caplog, clock.monotonic) as lines:
            clock.advance(130)
    finally:
        redis.execute_command("ACL", "SETUSER", "default", "+@all")
    assert_logged_quietly(lines, started_at)
    assert not job.lost


@pytest.mark.parametrize("max_attempts", [1, 3])
def test_an_outage_of_the_servers_is_logged_quietly_beyond_outage_seconds(make, clock, caplog, max_attempts):
    queue = make(max_attempts=max_attempts)
    queue.enqueue(b"x")
    (job,) = queue.take()
    outcomes = Outcomes(queue.protocol, clock)
    started_at = clock.monotonic()
    with record_lines(caplog, clock.monotonic) as lines:
        for _ in range(100):
            outcomes.failed(job, ConnectionRefusedError("refused"), clock.monotonic())
            clock.advance(4)
    assert_logged_quietly(lines, started_at)
