"""A module-level queue works with a new event loop per call, as in Celery, Flask, Django and notebooks."""

import asyncio
import subprocess
import sys
import threading

import pytest
from redis.asyncio import Redis
from support.eventually import PATIENCE_SECONDS
from support.redis_lab import until

from trimtab import AsyncRequestQueue, RequestQueue

pytestmark = pytest.mark.integration


@pytest.fixture(params=["url", "client"])
def queue(request, server, policy):
    redis = server.url if request.param == "url" else Redis(port=server.port)
    return AsyncRequestQueue(policy, redis=redis, keeper=server.url)


async def ask(queue):
    """Enqueue and wait, while a worker of another thread answers."""
    return await queue.wait(await queue.enqueue(b"ab"), timeout_seconds=PATIENCE_SECONDS)


@pytest.fixture
def worker(server, policy):
    stop = threading.Event()
    with RequestQueue(policy, redis=server.url) as queue:
        options = {"stop": stop, "signals": False}
        thread = threading.Thread(target=queue.work, args=(lambda job: job.payload[::-1],), kwargs=options)
        thread.start()
        yield
        stop.set()
        thread.join()


@pytest.mark.usefixtures("worker")
def test_async_queue_works_with_a_new_event_loop_per_call(queue):
    assert [asyncio.run(ask(queue)) for _ in range(10)] == [b"ba"] * 10


@pytest.mark.usefixtures("worker")
def test_async_queue_works_in_event_loops_of_several_threads(server, policy):
    queue = AsyncRequestQueue(policy, redis=server.url)
    answers = []

    def calls():
        answers.extend(asyncio.run(ask(queue)) for _ in range(5))

    threads = [threading.Thread(target=calls) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert answers == [b"ba"] * 20


def test_finished_event_loops_leave_no_connection_open(server, redis, policy):
    queue = AsyncRequestQueue(policy, redis=server.url)
    before = len(redis.client_list())
    for _ in range(3):
        asyncio.run(queue.enqueue(b"x"))
    until(lambda: len(redis.client_list()) <= before)


CLOSED_LOOP = """
import asyncio, sys
from redis.asyncio import Redis
from trimtab import AsyncRequestQueue

policy, url, given = sys.argv[1:]
queue = AsyncRequestQueue(policy, redis=url if given == "url" else Redis.from_url(url), keeper=url)
loop = asyncio.new_event_loop()
loop.run_until_complete(queue.enqueue(b"x"))
loop.close()
assert asyncio.run(queue.enqueue(b"x"))
"""


@pytest.mark.parametrize("given", ["url", "client"])
def test_async_queue_survives_a_loop_closed_without_shutdown(server, policy, given):
    """In a process of its own: such a loop leaves its sockets to Python, which tells of them at any later time."""
    subprocess.run([sys.executable, "-c", CLOSED_LOOP, policy, server.url, given], check=True, timeout=PATIENCE_SECONDS)
