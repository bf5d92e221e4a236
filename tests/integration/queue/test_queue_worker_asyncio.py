"""The asyncio worker beside what else runs in a service."""

import asyncio
import os
import signal
import threading

import pytest
from support.eventually import PATIENCE_SECONDS

from trimtab import AsyncRequestQueue

pytestmark = pytest.mark.integration


def test_async_worker_forwards_sigterm_to_the_previous_handler(server, policy):
    heard = []

    async def service():
        async with AsyncRequestQueue(policy, redis=server.url) as queue:
            name = await queue.enqueue(b"x")
            worker = asyncio.create_task(queue.work(answer))
            assert await queue.wait(name, timeout_seconds=PATIENCE_SECONDS) == b"ok"
            os.kill(os.getpid(), signal.SIGTERM)
            await asyncio.wait_for(worker, PATIENCE_SECONDS)

    async def answer(_):
        return b"ok"

    def shut_down(number, _):
        heard.append(number)

    before = signal.signal(signal.SIGTERM, shut_down)
    try:
        asyncio.run(service())
        assert heard == [signal.SIGTERM]
        assert signal.getsignal(signal.SIGTERM) is shut_down
    finally:
        signal.signal(signal.SIGTERM, before)


def test_sigterm_stops_the_remaining_worker_after_another_has_ended(server, policy):
    async def service():
        async with AsyncRequestQueue(policy, redis=server.url) as queue:
            ended, stop = asyncio.create_task(queue.work(answer)), asyncio.Event()
            await asyncio.sleep(0)
            last = asyncio.create_task(queue.work(answer, stop=stop))
            await asyncio.sleep(0)
            ended.cancel()
            await asyncio.gather(ended, return_exceptions=True)
            os.kill(os.getpid(), signal.SIGTERM)
            await asyncio.wait_for(last, PATIENCE_SECONDS)

    async def answer(_):
        return b"ok"

    before = signal.getsignal(signal.SIGTERM)
    asyncio.run(service())
    assert signal.getsignal(signal.SIGTERM) is before


def test_cancelled_handler_frees_its_slot(server, policy):
    """As when it awaits a task that it shares with others, and that is cancelled."""

    async def answer(job):
        if job.attempt == 1:
            raise asyncio.CancelledError
        return b"ok"

    async def service():
        async with AsyncRequestQueue(policy, redis=server.url, backoff_seconds=0) as queue:
            name = await queue.enqueue(b"x")
            worker = asyncio.create_task(queue.work(answer, concurrency=1))
            assert await queue.wait(name, timeout_seconds=PATIENCE_SECONDS) == b"ok"
            worker.cancel()
            await asyncio.gather(worker, return_exceptions=True)

    asyncio.run(service())


def test_worker_that_ends_after_close_leaves_no_threads(server, policy):
    """A worker that is cancelled but not awaited can take one more step after `close`."""

    async def answer(_):
        return b"ok"

    async def service():
        queue = AsyncRequestQueue(policy, redis=server.url)
        worker = asyncio.create_task(queue.work(answer))
        await asyncio.sleep(0)
        await queue.close()
        async with AsyncRequestQueue(policy, redis=server.url) as producer:
            assert await producer.wait(await producer.enqueue(b"x"), timeout_seconds=PATIENCE_SECONDS) == b"ok"
        worker.cancel()
        await asyncio.gather(worker, return_exceptions=True)

    before = set(threading.enumerate())
    asyncio.run(service())
    started = [thread for thread in set(threading.enumerate()) - before if thread.name.startswith("trimtab")]
    for thread in started:
        thread.join(PATIENCE_SECONDS)
    assert [thread.name for thread in started if thread.is_alive()] == []
