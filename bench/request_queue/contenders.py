"""One producer or worker of `bench queue`: contenders.py LIBRARY ROLE URL JOBS CONCURRENCY. It prints its CPU seconds.

It runs in the peers' environment, so that all libraries use the same redis-py. Imports and startup are not counted,
except for child processes, which count in full.
"""

from __future__ import annotations

import asyncio
import os
import resource
import sys
import threading
import time
from importlib import import_module
from typing import Any

from trimtab import AsyncRequestQueue, RequestQueue

PAYLOAD = "x" * 200
RESULT = "done"


class Meter:
    """The CPU time from the first job to the last."""

    def __init__(self, jobs: int) -> None:
        self.jobs = jobs
        self._count = 0
        self._started = 0.0
        self._seconds = 0.0

    def count(self) -> bool:
        """Count a job, and return whether it is the last."""
        self._count += 1
        if self._count == 1:
            self._started = time.process_time()
        if self._count == self.jobs:
            self._seconds = time.process_time() - self._started
        return self._count == self.jobs

    def report(self) -> None:
        """Print the CPU time, with that of all child processes that have ended."""
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        print(self._seconds + children.ru_utime + children.ru_stime, flush=True)


def run_trimtab_threads(role: str, url: str, meter: Meter, concurrency: int) -> None:
    stop = threading.Event()

    def handle(_: object) -> bytes:
        if meter.count():
            stop.set()
        return RESULT.encode()

    with RequestQueue("bench/queue", url, default_limit=concurrency, max_length=None) as queue:
        if role == "worker":
            queue.work(handle, threads=concurrency, stop=stop)
        for _ in range(meter.jobs if role == "producer" else 0):
            queue.enqueue(PAYLOAD.encode())
            meter.count()


async def run_trimtab_asyncio(role: str, url: str, meter: Meter, concurrency: int) -> None:
    stop = asyncio.Event()

    async def handle(_: object) -> bytes:
        if meter.count():
            stop.set()
        return RESULT.encode()

    async with AsyncRequestQueue("bench/queue", url, default_limit=concurrency, max_length=None) as queue:
        if role == "worker":
            await queue.work(handle, concurrency=concurrency, stop=stop)
        for _ in range(meter.jobs if role == "producer" else 0):
            await queue.enqueue(PAYLOAD.encode())
            meter.count()


async def run_bullmq(role: str, url: str, meter: Meter, concurrency: int) -> None:
    bullmq: Any = import_module("bullmq")
    stop = asyncio.Event()

    async def handle(*_: object) -> str:
        if meter.count():
            stop.set()
        return RESULT

    if role == "worker":
        worker = bullmq.Worker("bench", handle, {"connection": url, "concurrency": concurrency})
        await stop.wait()
        await worker.close()
        return
    queue = bullmq.Queue("bench", {"connection": url})
    for _ in range(meter.jobs):
        await queue.add("job", PAYLOAD, {"attempts": 3})
        meter.count()
    await queue.close()


def run_celery(role: str, url: str, meter: Meter, _concurrency: int) -> None:
    app: Any = import_module("celery").Celery("bench", broker=url, backend=url)
    app.conf.task_acks_late = True  # at-least-once delivery, as the others have

    def handle(_: str) -> str:
        if meter.count():
            meter.report()
            os._exit(0)
        return RESULT

    task = app.task(name="job")(handle)
    if role == "worker":
        quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat", "--loglevel=ERROR"]
        app.conf.worker_redirect_stdouts = False
        app.worker_main(["--quiet", "worker", "--pool=solo", *quiet])
    for _ in range(meter.jobs):
        task.apply_async([PAYLOAD])
        meter.count()


def main() -> None:
    library, role, url, jobs, concurrency = sys.argv[1:]
    meter = Meter(int(jobs))
    running = globals()[f"run_{library.replace('-', '_')}"](role, url, meter, int(concurrency))
    if running is not None:
        asyncio.run(running)
    meter.report()


if __name__ == "__main__":
    main()
