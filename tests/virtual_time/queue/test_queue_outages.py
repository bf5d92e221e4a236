"""Redis is unavailable while a worker settles its request, so another worker gets the request later."""

import pytest
from support.queue_forms import Worker
from support.redis_lab import oldest_redis
from support.virtual_redis import VirtualRedis

from trimtab.errors import QueueUnavailable

LEASE_SECONDS = 30
OPTIONS = {"lease_seconds": LEASE_SECONDS, "timeout_seconds": 0.01, "default_limit": 1}
"""The timeout leaves no room for the first pause, so a failed call is not retried."""


@pytest.fixture
def server(tmp_path, clock):
    """A Redis that this test may stop. It forgets nothing."""
    with VirtualRedis(tmp_path, "--appendonly", "yes", "--appendfsync", "always", program=oldest_redis()) as server:
        server.follow(clock)
        yield server


def assert_redelivered_after_one_lease(make, server, clock):
    server.start()
    (job,) = make(**OPTIONS).take(wait_seconds=3600)
    assert (job.payload, clock.elapsed) == (b"x", LEASE_SECONDS)


def test_a_request_that_could_not_be_completed_is_started_again(make, server, clock):
    queue = make(**OPTIONS)
    queue.enqueue(b"x")
    (job,) = queue.take()
    server.kill()
    with pytest.raises(QueueUnavailable):
        queue.complete(job)
    assert_redelivered_after_one_lease(make, server, clock)


def test_a_request_is_started_again_when_its_worker_stopped_without_redis(make, server, clock):
    queue = make(**OPTIONS)

    def handler(_):
        server.kill()
        worker.request_stop()

    queue.enqueue(b"x")
    worker = Worker(queue, handler, blocks=True)
    with worker:
        worker.finished.result()
    assert_redelivered_after_one_lease(make, server, clock)
