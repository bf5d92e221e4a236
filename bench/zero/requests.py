"""`make bench-zero.requests`: check that each request is served exactly once while services scale from zero.

Requests arrive at random times through the gateway, the client library and the queue. Settings: BENCH_SERVICES (2),
BENCH_CYCLES (3) per service, and BENCH_REQUESTS (30) per cycle. With BENCH_KILLS=1, the controller and the gateways'
pickers are killed during scale-up.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from random import Random

from bench.report import Report
from bench.zero.environment import NAMESPACE, START_SECONDS, Environment, wait_asleep
from lab.connections import Client
from lab.gateway import Gateway
from trimtab import AsyncBalancer, AsyncRequestQueue
from trimtab.queue import Job

SERVICES, CYCLES = int(os.environ.get("BENCH_SERVICES", "2")), int(os.environ.get("BENCH_CYCLES", "3"))
REQUESTS, KILLS = int(os.environ.get("BENCH_REQUESTS", "30")), os.environ.get("BENCH_KILLS") == "1"
WAIT_SECONDS, SPREAD_SECONDS = 600.0, 60.0
ROUTES = ("gateway", "client", "queue")


class Callers:
    """The gateway, library and queue clients of one service."""

    def __init__(self, environment: Environment, service: str, gateway: Gateway, seed: int) -> None:
        self._environment, self._service, self._gateway, self._rng = environment, service, gateway, Random(seed)
        policy = f"{NAMESPACE}/{service}"
        self._balancer = AsyncBalancer(policy, environment.redis_url)
        self._queue = AsyncRequestQueue(policy, redis=environment.redis_url, name=f"{service}-jobs")
        self._client = Client("/v1/completions")
        self.answers: Counter[tuple[str, str]] = Counter()
        """Request counts by route and outcome."""
        self.longest = 0.0

    async def cycles(self) -> None:
        """Wait for the service to scale to zero, then send requests; repeat for each cycle."""
        stop = asyncio.Event()
        worker = asyncio.create_task(self._queue.work(self._handle, concurrency=4, stop=stop, signals=False))
        async with self._balancer:
            for cycle in range(CYCLES):
                await asyncio.to_thread(wait_asleep, self._environment, self._service)
                names = [f"{self._service} {cycle} {number}" for number in range(REQUESTS)]
                started_at = time.monotonic()
                requests = [self._send_via(name, ROUTES[place % len(ROUTES)]) for place, name in enumerate(names)]
                await asyncio.gather(*requests, *([self._kill()] if KILLS else []))
                print(f"{self._service}: {REQUESTS} answers after {time.monotonic() - started_at:.0f} s", flush=True)
            stop.set()
            await worker
        await self._queue.close()
        self._client.close()

    async def _send_via(self, name: str, route: str) -> None:
        await asyncio.sleep(self._rng.uniform(0.0, SPREAD_SECONDS))
        sent_at, body = time.monotonic(), json.dumps({"work": 1, "name": name}).encode()
        try:
            if route == "gateway":
                outcome = str(await self._client.post(self._gateway.url, body))
            elif route == "client":
                outcome = str(await self._send(body))
            else:
                outcome = (await self._queue.wait(await self._queue.enqueue(body, id=name), WAIT_SECONDS)).decode()
        except Exception as error:  # noqa: BLE001 - errors are counted as outcomes
            outcome = f"{type(error).__name__}: {error}"
        self.answers[route, outcome] += 1
        self.longest = max(self.longest, time.monotonic() - sent_at)

    async def _send(self, body: bytes) -> int:
        async with self._balancer.pick(wait_seconds=WAIT_SECONDS) as endpoint:
            return await self._client.post(endpoint, body)

    async def _handle(self, job: Job) -> bytes:
        return str(await self._send(job.payload)).encode()

    async def _kill(self) -> None:
        await asyncio.sleep(self._rng.uniform(5.0, 30.0))
        self._gateway.picker.kill()
        await asyncio.to_thread(self._gateway.start_picker)


async def kill_controller(environment: Environment) -> None:
    """Kill and restart the controller every minute, if BENCH_KILLS is set."""
    while KILLS:
        await asyncio.sleep(60.0)
        environment.controller.kill()
        await asyncio.to_thread(environment.restart_controller)


async def run_services(callers: list[Callers], environment: Environment) -> None:
    """Run the cycles of all services concurrently."""
    killer = asyncio.create_task(kill_controller(environment))
    await asyncio.gather(*(each.cycles() for each in callers))
    killer.cancel()


def main() -> int:
    """Run the benchmark and return its exit code."""
    services, report = [f"model-{number}" for number in range(SERVICES)], Report("zero-requests")
    with tempfile.TemporaryDirectory(prefix="trimtab-zero-") as text, ExitStack() as stack:
        folder = Path(text)
        environment = stack.enter_context(Environment(folder, services))
        for service in services:
            wait_asleep(environment, service)
        gateways = [
            stack.enter_context(Gateway(folder / service, f"{NAMESPACE}/{service}", environment.redis_url))
            for service in services
        ]
        callers = [
            Callers(environment, service, gateway, seed)
            for seed, (service, gateway) in enumerate(zip(services, gateways, strict=True))
        ]
        asyncio.run(run_services(callers, environment))
        deliveries = environment.pods.seen
    answers = sum((each.answers for each in callers), Counter[tuple[str, str]]())
    for (route, outcome), count in sorted(answers.items()):
        report.row(way=route, answer=outcome, requests=count)
    report.row(
        cycles=SERVICES * CYCLES, longest_s=round(max(each.longest for each in callers), 1), start_s=str(START_SECONDS)
    )
    sent, answered = (
        SERVICES * CYCLES * REQUESTS,
        sum(count for (_, outcome), count in answers.items() if outcome == "200"),
    )
    report.check("requests answered", answered, str(sent), answered == sent)
    twice = sum(count > 1 for count in deliveries.values())
    report.check("requests that reached a server twice", twice, "0", twice == 0)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
