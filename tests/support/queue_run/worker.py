"""A worker process of the release first on PYTHONPATH: worker.py '{"form": ...}'. Records handler starts and ends."""

import asyncio
import json
import logging
import random
import signal
import sys
import threading
import time

from jobs import HANG_SECONDS, act, read
from marks import Marks, end_with_parent

from trimtab import AsyncRequestQueue, RequestQueue
from trimtab.errors import LeaseLost, QueueUnavailable
from trimtab.queue import Reject, Retry

given = json.loads(sys.argv[1])
LEASE_SECONDS = given["options"]["lease_seconds"]
mark = Marks(given["marks"])
end_with_parent()
logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")

log = logging.getLogger("worker")


def begin(job):
    limit = given["work"].get("timeout_seconds")
    mark("in", job.id, job.attempt, job.charged, job.started_at, limit or "-")
    work = read(job.payload)
    return work, work.milliseconds / 1000 + HANG_SECONDS * (work.kind == "hang once" and job.attempt == 1)


def end(job, work):
    result = act(work, job.attempt, is_plain=False, retry=Retry, reject=Reject)
    mark("failed" if isinstance(result, str) else "ok", job.id, job.attempt)
    return result


def handle(job):
    work, seconds = begin(job)
    try:
        time.sleep(seconds)
        return end(job, work)
    except BaseException:
        mark("failed", job.id, job.attempt)
        raise


async def handle_async(job):
    work, seconds = begin(job)
    try:
        await asyncio.sleep(seconds)
        return end(job, work)
    except BaseException:
        mark("failed", job.id, job.attempt)
        raise


def loop_of_ones_own(queue, stop):
    """As people write it, with what they forget."""
    while not stop.is_set():
        try:
            for job in queue.take(random.choice([1, 1, 3]), wait_seconds=0.2):
                settle(queue, job)
        except (LeaseLost, QueueUnavailable) as error:
            log.info("own loop: %s", error)


def settle(queue, job):
    work, seconds = begin(job)
    time.sleep(min(seconds, 0.2))
    if work.kind == "forget once" and job.attempt == 1:
        mark("forgot", job.id, job.attempt)
        return
    try:
        result = act(work, job.attempt, is_plain=True, retry=Retry, reject=Reject)
    except Reject as error:
        mark("failed", job.id, job.attempt)
        queue.fail(job, str(error), retry=False)
    except Exception as error:  # noqa: BLE001 - as people write it
        mark("failed", job.id, job.attempt)
        queue.fail(job, str(error), after_seconds=getattr(error, "after_seconds", None))
    else:
        mark("ok", job.id, job.attempt)
        queue.complete(job, result or b"")


def watch():
    """A machine that stands still loses leases, and nobody is to blame."""
    while True:
        before = time.time()
        time.sleep(0.1)
        if time.time() - before > LEASE_SECONDS / 4:
            mark("stalled", "-", before)


async def run_async():
    async with AsyncRequestQueue(given["policy"], **given["options"]) as queue:
        await queue.work(handle_async, **given["work"])


threading.Thread(target=watch, daemon=True).start()
mark("began", "-", given["options"].get("result_ttl_seconds", 600.0))
if given["form"] == "asyncio":
    asyncio.run(run_async())
else:
    with RequestQueue(given["policy"], **given["options"]) as queue:
        if given["form"] == "loop":
            stop = threading.Event()
            signal.signal(signal.SIGTERM, lambda *_: stop.set())
            loop_of_ones_own(queue, stop)
        else:
            queue.work(handle, **given["work"])
mark("left")
