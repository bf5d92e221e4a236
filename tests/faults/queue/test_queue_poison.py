"""A poison request crashes every worker that takes it. It is eventually dead-lettered, and no other request is."""

import contextlib
import subprocess
import sys

import pytest
from support.redis_lab import RedisServer, until

from trimtab import RequestQueue
from trimtab.errors import RequestDead

pytestmark = [pytest.mark.fault, pytest.mark.realtime]

WORKER = """
import asyncio, os, sys, time
from trimtab import AsyncRequestQueue, RequestQueue

form, url = sys.argv[1:]
options = {"redis": url, "lease_seconds": 0.5, "default_limit": 100}

def handle(job):
    time.sleep(0.02)
    if job.payload == b"poison":
        os._exit(9)  # as when the kernel ends a process that is out of memory
    return b"done"

async def handle_async(job):
    await asyncio.sleep(0.02)
    return handle(job)

async def run():
    async with AsyncRequestQueue("tests/poison", **options) as queue:
        await queue.work(handle_async, concurrency=10)

if form == "asyncio":
    asyncio.run(run())
else:
    with RequestQueue("tests/poison", **options) as queue:
        queue.work(handle, **{"batch": {"batch": 20}, "threads": {"threads": 10}}[form])
"""


@pytest.mark.parametrize(("form", "innocent"), [("asyncio", 20), ("batch", 40), ("threads", 20)])
@pytest.mark.parametrize("workers", [1, 3])
def test_poison_request_does_not_dead_letter_other_requests(tmp_path, form, innocent, workers):
    deaths = 0
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(RedisServer(tmp_path / "redis"))
        queue = stack.enter_context(RequestQueue("tests/poison", redis=server.url))
        names = queue.enqueue_many([b"innocent"] * (innocent // 4))
        poison = queue.enqueue(b"poison")
        names += queue.enqueue_many([b"innocent"] * (innocent - len(names)))
        running = []
        stack.callback(lambda: [(process.kill(), process.wait()) for process in running])

        def ended():
            nonlocal deaths
            for process in list(running):
                if process.poll() is not None:
                    assert process.returncode == 9
                    running.remove(process)
                    deaths += 1
            while len(running) < workers:  # as Kubernetes starts them again
                running.append(subprocess.Popen([sys.executable, "-c", WORKER, form, server.url]))
            seen = queue.inspect()
            return seen.waiting + seen.delayed + seen.in_flight == 0

        until(ended)
        assert [letter.id for letter in queue.dead_letters()] == [poison]
        with pytest.raises(RequestDead, match="the worker was lost"):
            queue.wait(poison)
        assert [queue.wait(name) for name in names] == [b"done"] * innocent
        assert deaths <= 3
