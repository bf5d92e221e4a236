"""A queue worker as a user would write it: `python -m bench.limit.worker POLICY QUEUE REDIS ENDPOINT...`.

It takes as many jobs as the queue's limit allows, and sends each to the endpoint where it has the fewest in flight.
"""

from __future__ import annotations

import asyncio
import random
import sys

from lab.connections import Client
from trimtab import AsyncRequestQueue
from trimtab.queue import Job

MAX_CONCURRENCY = 500
"""Concurrent jobs in this process: high enough that the workers never cap a limit that the benchmark sets."""


async def main(policy: str, name: str, redis: str, *endpoints: str) -> None:
    """Process jobs from the queue until the process is stopped."""
    client = Client("/predict")
    in_flight = dict.fromkeys(endpoints, 0)

    async def handle(_: Job) -> bytes:
        endpoint = min(in_flight, key=lambda e: (in_flight[e], random.random()))
        in_flight[endpoint] += 1
        try:
            status = await client.post(endpoint, b"{}")
        finally:
            in_flight[endpoint] -= 1
        if status != 200:
            raise RuntimeError(f"{endpoint} answered {status}")
        return b""

    async with AsyncRequestQueue(policy, name=name, redis=redis, max_length=100_000, lease_seconds=60) as queue:
        await queue.work(handle, concurrency=MAX_CONCURRENCY)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
