"""A worker whose handlers fork or hold the GIL: CLIENT=EXPRESSION native_worker.py FORM POLICY TIMEOUT_SECONDS."""

import asyncio
import ctypes
import multiprocessing
import os
import signal
import sys
import time

import redis

from trimtab import AsyncRequestQueue, RequestQueue

LEASE_SECONDS = 3.0


def terminate_children(number):
    """Signal children right after they are forked, and return their exit codes."""
    codes = set()
    for _ in range(5):
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
        child.start()
        os.kill(child.pid, number)
        child.join()
        codes.add(child.exitcode)
    return repr(codes).encode()


def handle(job):
    if job.payload == b"terminate":
        return terminate_children(signal.SIGTERM)
    if job.payload == b"fork and hold" and os.fork() == 0:  # keeps the helper's pipe open
        time.sleep(600)
        os._exit(0)
    os.write(1, b"holding\n")
    ctypes.PyDLL(None).read(0, ctypes.create_string_buffer(1), 1)  # holds the GIL until the test writes a byte
    return b"%d" % job.attempt


async def work_in_asyncio(client, policy, timeout_seconds):
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, os._exit, 3)
    async with AsyncRequestQueue(policy, client, lease_seconds=LEASE_SECONDS) as queue:
        await queue.work(lambda job: asyncio.to_thread(handle, job), concurrency=1, timeout_seconds=timeout_seconds)


if __name__ == "__main__":
    form, policy, timeout = sys.argv[1:]
    client = eval(os.environ["CLIENT"], {"redis": redis})
    if form == "asyncio":
        asyncio.run(work_in_asyncio(client, policy, float(timeout) or None))
    else:
        queue = RequestQueue(policy, client, lease_seconds=LEASE_SECONDS, max_attempts=1)
        queue.work(handle, timeout_seconds=float(timeout) or None)
