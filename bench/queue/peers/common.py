"""Helpers for the peer scripts. Standard library only, because each peer runs in its own environment."""

import asyncio
import os
import sys
import time

URL = os.environ["BENCH_URL"]
OUT = os.open(os.environ["BENCH_OUT"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def record(sent):
    """Append a job's enqueue-to-start latency in seconds to the output file, as a 16-byte record."""
    os.write(OUT, b"%15.6f\n" % (time.monotonic() - float(sent)))


def read_commands():
    """Yield the `COUNT RATE` commands that the benchmark writes to stdin. A rate of 0 means unthrottled."""
    print("ready", flush=True)
    for line in sys.stdin:
        count, rate = line.split()
        yield int(count), float(rate)
        print("ok", flush=True)


def enqueue_delays(count, rate):
    """Yield the seconds to sleep before each enqueue to keep the given rate."""
    start = time.monotonic()
    for index in range(count):
        yield max(0.0, start + index / rate - time.monotonic()) if rate else 0.0


def produce(enqueue, many=None, size=50):
    for count, rate in read_commands():
        if many is not None and not rate:
            for first in range(0, count, size):
                many([repr(time.monotonic()) for _ in range(min(size, count - first))])
            continue
        for pause in enqueue_delays(count, rate):
            if pause:
                time.sleep(pause)
            enqueue(repr(time.monotonic()))


async def aproduce(enqueue, many=None, size=50):
    for count, rate in read_commands():
        if many is not None and not rate:
            for first in range(0, count, size):
                await many([repr(time.monotonic()) for _ in range(min(size, count - first))])
            continue
        for pause in enqueue_delays(count, rate):
            if pause:
                await asyncio.sleep(pause)
            await enqueue(repr(time.monotonic()))


ROLE = sys.argv[1] if len(sys.argv) > 1 else "work"
