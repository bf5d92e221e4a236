"""A model that sleeps, with room for two requests at a time."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

_slots = asyncio.Semaphore(2)
_device = ThreadPoolExecutor(2)


async def infer(seconds, fail):
    async with _slots:
        await asyncio.sleep(seconds)
    return _finish(fail)


def infer_blocking(seconds, fail):
    time.sleep(seconds)
    return _finish(fail)


def infer_from_thread(seconds, fail):
    return _device.submit(infer_blocking, seconds, fail).result()


def _finish(fail):
    if fail:
        raise RuntimeError("the model failed")
    return "done"
