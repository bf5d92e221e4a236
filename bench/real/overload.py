"""`make bench-real-overload`: overload a real vLLM, first without a concurrency limit and then behind the queue.

The load is open-loop Poisson at 1.5 times the rate that violates the SLO. With SLO=ttft, responses are streamed and the
SLO is on time to first token. The server is paused for half of the time, to leave CPU for the other processes.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from typing import Any

from bench.real.__main__ import Environment, half_speed
from bench.real.servers import PORT, install
from bench.report import Report
from lab.connections import Client
from lab.latency import summarize_latencies
from lab.load import SIGMA
from trimtab import AsyncRequestQueue, QueueFull
from trimtab.contract import Keys

SLO = os.environ.get("SLO", "latency")
SLO_SECONDS = float(os.environ.get("BENCH_SLO_SECONDS", "2" if SLO == "ttft" else "4"))
SETTLE_SECONDS = 180.0 if SLO == "ttft" else 45.0
"""Prometheus measures the time to the first token, so the limit moves at most once a window."""
SPEC = {
    "signals": {"preset": "vllm", "window": "30s"},
    "slo": {SLO: f"{SLO_SECONDS:g}s"},
    "concurrency": {"queue": "requests", "perInstance": 32, "min": 1, "max": 500, "adaptive": True},
}
FIRST_RATE, GROWTH, OVERLOAD_FACTOR = 20.0, 1.4, 1.5
STEP_SECONDS, SECONDS = 20.0, 90.0


async def offer_load(send: Callable[[], Awaitable[Any]], rate: float, seconds: float) -> None:
    """Send Poisson arrivals at `rate` requests/s for the given time, then wait for the responses."""
    at = started_at = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        while at < started_at + seconds:
            at += random.expovariate(rate)
            await asyncio.sleep(at - time.monotonic())
            tasks.create_task(send())


class LoadClient:
    """Sends requests and records each one's completion time and latency, or its TTFT if streamed."""

    def __init__(self, environment: Environment) -> None:
        self._endpoint, self._server = f"http://{environment.hosts[0]}:{PORT}", environment.server
        self._client = Client(environment.server.path)
        self._body = (
            environment.server.body.replace("{", '{"stream": true, ', 1) if SLO == "ttft" else environment.server.body
        )
        self._latencies: list[tuple[float, float]] = []

    async def send_request(self, _: object = None) -> bytes:
        """Send one request, retrying on connection errors, and record its latency."""
        started_at, work = time.monotonic(), random.lognormvariate(-SIGMA * SIGMA / 2, SIGMA)
        body, first_token_times = (self._body % (work * self._server.usual)).encode(), []
        status = 0
        while not status:
            with suppress(OSError, EOFError):  # a connection that was idle for too long
                status = await self._client.post(
                    self._endpoint, body, lambda: first_token_times.append(time.monotonic())
                )
        ended = time.monotonic()
        self._latencies.append((ended, (first_token_times or [ended])[-1] - started_at))
        return b""

    def stats_since(self, at: float) -> tuple[float, float]:
        """Return the throughput in requests/s and the p95 latency since the monotonic time `at`."""
        stats = summarize_latencies(seconds for end, seconds in self._latencies if end > at)
        return stats.count / (time.monotonic() - at), stats.p95 or float("inf")


async def run_overload(report: Report, environment: Environment) -> None:
    """Find the rate that violates the SLO, then exceed it without and with the request queue."""
    load_client = LoadClient(environment)

    def row(what: str, rate: float, since: float) -> float:
        answered, p95 = load_client.stats_since(since)
        with environment.redis.client() as client:
            limit = int(client.get(Keys(environment.policy.key).limit) or 0)
        report.row(what=what, per_s=round(rate, 1), answered_per_s=round(answered, 1), p95_s=round(p95, 2), limit=limit)
        return p95

    for step in itertools.count():
        rate, started_at = FIRST_RATE * GROWTH**step, time.monotonic()
        await offer_load(load_client.send_request, rate, STEP_SECONDS)
        if row("no limit", rate, started_at) > SLO_SECONDS:
            break
    started_at = time.monotonic()
    await offer_load(load_client.send_request, OVERLOAD_FACTOR * rate, STEP_SECONDS)
    row("no limit", OVERLOAD_FACTOR * rate, started_at)
    queue = AsyncRequestQueue(environment.policy.key, name="requests", redis=environment.redis.url, max_length=200)
    async with queue:
        workers = asyncio.create_task(queue.work(load_client.send_request, concurrency=SPEC["concurrency"]["max"]))

        async def enqueue() -> None:
            with suppress(QueueFull):
                await queue.enqueue(b"")

        await offer_load(enqueue, OVERLOAD_FACTOR * rate, SETTLE_SECONDS)
        started_at = time.monotonic()
        await offer_load(enqueue, OVERLOAD_FACTOR * rate, SECONDS)
        p95 = row("behind the queue", OVERLOAD_FACTOR * rate, started_at)
        workers.cancel()
        with suppress(asyncio.CancelledError):
            await workers
    report.check("p95 behind the queue / SLO", round(p95 / SLO_SECONDS, 2), "<= 1.2", p95 <= 1.2 * SLO_SECONDS)


def main() -> int:
    os.environ.setdefault("BENCH_SCRAPE", "5s")
    programs, version = install("vllm")
    report = Report(f"real overload, {version}, SLO {SLO} {SLO_SECONDS:g} s")
    with ExitStack() as stack:
        environment = Environment("vllm", programs, stack, count=1, spec=SPEC)
        with half_speed(environment.servers[0]):
            asyncio.run(run_overload(report, environment))
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
