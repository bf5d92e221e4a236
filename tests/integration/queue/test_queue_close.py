"""A queue may be closed while one of its workers still runs."""

import threading

import pytest
from support.eventually import PATIENCE_SECONDS
from support.queue_forms import Worker, disconnect_clients

pytestmark = pytest.mark.integration


def test_a_worker_that_outlives_close_leaves_no_threads(make, server):
    before = set(threading.enumerate())
    producer, queue = make(), make()

    def handle(job):
        if job.payload == b"close":
            queue.close()
        return b"ok"

    with Worker(queue, handle, blocks=True):
        for payload in (b"close", b"next"):
            assert producer.wait(producer.enqueue(payload), timeout_seconds=PATIENCE_SECONDS) == b"ok"
    disconnect_clients(server)
    started = [thread for thread in set(threading.enumerate()) - before if thread.name.startswith("trimtab")]
    for thread in started:
        thread.join(PATIENCE_SECONDS)
    assert [thread.name for thread in started if thread.is_alive()] == []
