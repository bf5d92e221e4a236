"""Measure how busy a backlog of HTTP jobs keeps plain servers, and how long interactive requests wait beside it.

The reference is a closed loop that calls identical servers directly, at the same time, with one caller for each slot,
or two on a server that batches.
An interactive request's wait is the time until a server starts it, in job durations: 1 is a job that has just begun.
"""

import argparse
import asyncio
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from itertools import product
from math import inf
from pathlib import Path
from random import Random

from lab.models.servers.calls import Call
from lab.models.servers.job_servers import KINDS, describe_server
from lab.models.servers.plain import Server, Work, build_servers
from lab.process import LabError
from lab.redis import RedisServer
from lab.simulations.arguments import positive
from lab.simulations.gateway.replay import listen, run_trimtab, start_proxy
from lab.simulations.gateway.sockets import HttpClient
from lab.simulations.report import Report

SERVERS = 4
SUBMITTERS = 16
WARM_UP_JOBS = 40
"""The job durations in which the gateway may find the servers' slots, before anything is measured."""
INTERACTIVE_SECONDS = 0.001
"""The length by which a server recognizes an interactive request."""
MIN_THROUGHPUT_RATIO = 0.95
MAX_WAIT_JOBS = 1.25
"""One running job, and a margin for the gateway's own latency."""
POLICY = """apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {{name: images}}
spec:
  instances: {{selector: {{job: images}}}}
  signals: {{preset: fastapi}}
  routing: {{}}
  concurrency: {{perInstance: {slots}}}
"""
SETUPS = {
    "default": (1, []),
    "slots": (1, ["--slots={slots}"]),
    "limit": (1, ["--policy={folder}/policy.yaml"]),
    "no-admission": (1, ["--no-admission"]),
    "two-default": (2, []),
    "two-slots": (2, ["--slots={slots}"]),
}
"""The gateways and their flags."""


class JobMeter:
    """Draws each job's length as it reaches a server, and adds up those that the server has finished."""

    def __init__(self, server: Server, sigma: float, seed: int) -> None:
        self._submit = server.submit
        self._sigma = sigma
        self._random = Random(seed)
        self.server = server
        self.finished = 0
        self.work_seconds = 0.0
        server.submit = self._intercept

    def _intercept(self, call: Call) -> Work:
        if call.seconds == INTERACTIVE_SECONDS:
            return self._submit(call)
        seconds = call.seconds * self._random.lognormvariate(-(self._sigma**2) / 2.0, self._sigma)
        work = self._submit(replace(call, seconds=seconds))
        work.done.add_done_callback(partial(self._count, seconds))
        return work

    def _count(self, seconds: float, status: asyncio.Future[int]) -> None:
        if status.result() == HTTPStatus.OK:
            self.finished += 1
            self.work_seconds += seconds


async def submit(clients: Sequence[HttpClient], jobs: int, job_seconds: float) -> None:
    """Queue the backlog."""
    numbers = iter(range(jobs))
    job = Call(seconds=job_seconds, headers=(("Prefer", "respond-async"),))

    async def submit_next() -> None:
        for number in numbers:
            status = (await clients[number % len(clients)].send(job)).status
            if status != HTTPStatus.ACCEPTED:
                raise LabError(f"a submission got status {status}")

    await asyncio.gather(*(submit_next() for _ in range(SUBMITTERS)))


async def call_directly(client: HttpClient, job_seconds: float) -> None:
    """Keep one slot of a server busy until cancelled."""
    while True:
        await client.send(Call(seconds=job_seconds))


async def measure_waits(clients: Sequence[HttpClient], job_seconds: float, seconds: float) -> list[float]:
    """Send interactive requests one after the other, and return their waits in job durations; infinity for a 409."""
    random = Random(0)
    waits = []
    ends_at = time.monotonic() + seconds
    while time.monotonic() < ends_at:
        await asyncio.sleep(random.uniform(0.0, job_seconds))
        sent_at = time.monotonic()
        status = (await random.choice(clients).send(Call(seconds=INTERACTIVE_SECONDS))).status
        if status == HTTPStatus.CONFLICT:
            waits.append(inf)
            continue
        if status != HTTPStatus.OK:
            raise LabError(f"an interactive request got status {status}")
        waits.append((time.monotonic() - sent_at - INTERACTIVE_SECONDS) / job_seconds)
    return waits


async def run_setup(
    name: str, kind: str, options: argparse.Namespace, folder: Path
) -> tuple[float, float, list[float]]:
    """Return the backlog's throughput ratio alone and beside interactive requests, and their waits."""
    gateways, flags = SETUPS[name]
    spec = describe_server(kind, options.job_seconds)
    speeds = [1.0] * options.servers
    callers = 2 * spec.slots if spec.is_batching else spec.slots
    (folder / "policy.yaml").write_text(POLICY.format(slots=callers), encoding="utf-8")
    behind, direct = (
        [JobMeter(server, options.job_sigma, seed) for seed, server in enumerate(build_servers(spec, speeds))]
        for _ in range(2)
    )

    def count() -> tuple[float, float]:
        return sum(each.work_seconds for each in behind), sum(each.work_seconds for each in direct)

    def ratio_since(start: tuple[float, float]) -> float:
        now = count()
        return (now[0] - start[0]) / (now[1] - start[1])

    async with AsyncExitStack() as stack:
        addresses = await listen([meter.server for meter in behind], stack)
        storage = f"--state-dir={folder}/state"
        if gateways > 1:
            storage = f"--redis-url={stack.enter_context(RedisServer.start(folder / 'redis')).url}"
        flags = [
            "--jobs",
            "--jobs-allow-volatile-redis",
            storage,
            *(flag.format(folder=folder, slots=callers) for flag in flags),
        ]
        clients = [await start_proxy(partial(run_trimtab, flags=flags), addresses, stack) for _ in range(gateways)]
        for address in await listen([meter.server for meter in direct], stack):
            client = stack.enter_context(closing(HttpClient(f"http://{address}")))
            for _ in range(callers):
                stack.callback(asyncio.create_task(call_directly(client, options.job_seconds)).cancel)
        await asyncio.gather(
            submit(clients, options.jobs, options.job_seconds), asyncio.sleep(WARM_UP_JOBS * options.job_seconds)
        )
        start = count()
        await asyncio.sleep(options.seconds)
        alone = ratio_since(start)
        start = count()
        waits = await measure_waits(clients, options.job_seconds, options.seconds)
        if sum(each.finished + callers for each in behind) >= options.jobs:
            raise LabError("the backlog ran out; raise --jobs")
        return alone, ratio_since(start), waits


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench job-backlog", description=__doc__)
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=list(SETUPS), help="default: all")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=["queueing"], help="default: queueing")
    parser.add_argument("--servers", type=positive(int), default=SERVERS, help=f"default: {SERVERS}")
    parser.add_argument("--job-sigma", type=positive(float), default=0.0, help="of log-normal lengths; default: equal")
    parser.add_argument("--jobs", type=positive(int), default=10_000, help="the backlog; default: 10000")
    parser.add_argument("--job-seconds", type=positive(float), default=0.2, help="default: 0.2")
    parser.add_argument("--seconds", type=positive(float), default=10.0, help="of each measurement; default: 10")
    options = parser.parse_args(argv)
    report = Report(f"{options.jobs:,} jobs of {options.job_seconds:g} s on {options.servers} servers")
    ratios = []
    longest_waits = []
    for name, kind in product(options.setups, options.kinds):
        with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder:
            alone, beside, waits = asyncio.run(run_setup(name, kind, options, Path(folder)))
        ratios.append(alone)
        served = [wait for wait in waits if wait < inf]
        longest = max(served, default=inf)
        if not (KINDS[kind].is_batching or options.job_sigma):  # otherwise a running job can take longer than the mean
            longest_waits.append(longest)
        report.row(
            setup=name,
            kind=kind,
            throughput=alone,
            beside_requests=beside,
            requests=len(waits),
            refused=len(waits) - len(served),
            longest_wait=longest,
        )
    lowest = min(ratios)
    report.check_timing(
        "the lowest throughput ratio", lowest, f"{MIN_THROUGHPUT_RATIO} or more", lowest >= MIN_THROUGHPUT_RATIO
    )
    if longest_waits:
        longest = max(longest_waits)
        report.check_timing(
            "the longest wait in job durations", longest, f"at most {MAX_WAIT_JOBS}", longest <= MAX_WAIT_JOBS
        )
    return report.finish()
