"""`make bench-balancer.clients`: measure the Redis load from 1,000 busy clients that share in-flight counts.

BENCH_CLIENTS sets the number of clients. They use at least one core, so the machine needs a spare one.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
import tempfile
import time
from multiprocessing import Event, Process
from multiprocessing.synchronize import Event as Ends
from pathlib import Path

import redis

from bench.idle import cpu_seconds
from bench.report import Report
from lab.redis import RedisServer
from trimtab import AsyncBalancer
from trimtab.contract import Endpoint, Keys, ranking_document

POLICY = "models/llm"
CLIENTS, PROCESSES, SERVERS = int(os.environ.get("BENCH_CLIENTS", "1000")), 4, 20
REQUEST_SECONDS, WARM_UP_SECONDS, MEASURED_SECONDS = 0.5, 30.0, 30.0
MAX_REDIS_CORES = 0.1


async def run_client(url: str, stop: Ends) -> None:
    """Run one client, which sends requests back to back until stopped."""
    async with AsyncBalancer(POLICY, redis=url, fallback=["http://10.0.0.0:8000"]) as balancer:
        while not stop.is_set():
            with balancer.pick():
                await asyncio.sleep(random.expovariate(1.0 / REQUEST_SECONDS))


def run_clients(url: str, stop: Ends) -> None:
    """Run one process's share of the clients."""

    async def together() -> None:
        await asyncio.gather(*(run_client(url, stop) for _ in range(CLIENTS // PROCESSES)))

    asyncio.run(together())


def main() -> int:
    report, stop = Report("clients"), Event()
    servers = [Endpoint(f"http://10.0.0.{n}:8000", f"llm-{n}", n + 1, 1 / SERVERS, "serving") for n in range(SERVERS)]
    ranking = ranking_document(
        policy=POLICY, seq=1, published_at=time.time(), valid_for=900.0, limit=None, panic=False, endpoints=servers
    )
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder, RedisServer.start(Path(folder)) as server:
        client = redis.Redis.from_url(server.url)
        client.set(Keys(POLICY).ranking, ranking)
        pid = server.process.pid
        programs = [Process(target=run_clients, args=(server.url, stop)) for _ in range(PROCESSES)]
        for program in programs:
            program.start()
        time.sleep(WARM_UP_SECONDS)
        started_at, used, calls = (
            time.monotonic(),
            cpu_seconds(pid),
            client.info("commandstats")["cmdstat_evalsha"]["calls"],
        )
        time.sleep(MEASURED_SECONDS)
        seconds = time.monotonic() - started_at
        cores = (cpu_seconds(pid) - used) / seconds
        heartbeats = client.info("commandstats")["cmdstat_evalsha"]["calls"] - calls
        stop.set()
        for program in programs:
            program.join()
    report.row(clients=CLIENTS, servers=SERVERS, redis_cores=round(cores, 3), heartbeats_per_s=heartbeats / seconds)
    report.check(
        f"{CLIENTS} clients: cores of Redis", round(cores, 3), f"<= {MAX_REDIS_CORES}", cores <= MAX_REDIS_CORES
    )
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
