"""Run scenes in real time. All servers and clients share this process's event loop."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, AsyncExitStack, closing
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path

from bench.plain_fleets.proxies import run_contender
from bench.plain_fleets.scenes import Job, Scene
from bench.plain_fleets.servers import JOB_PATH, Server, apply_fault, build_servers
from lab.http1 import Client
from lab.latency import percentile

RETRY_PAUSE_SECONDS = 0.5
"""How long a client waits after a failure, which is the first backoff of OpenAI's SDK."""
SETTLE_SECONDS = 2.0
"""The pause between the last proxy's start and the first request, in which the CPU becomes idle."""
LAG_INTERVAL_SECONDS = 0.02


@dataclass(slots=True)
class Outcome:
    """One contender's results in one scene.

    Attributes:
        latencies: of all requests. A lost one counts with the time for which its client waited.
        failures: the attempts that got an error.
        lost: the requests whose client gave up.
    """

    latencies: list[float] = field(default_factory=list)
    failures: int = 0
    lost: int = 0


@dataclass(frozen=True, slots=True)
class Disturbance:
    """The state of the machine during a run: its busy share of all cores, load average, and the event loop's lag."""

    cpu_share: float
    load_average: float
    lag_p99_seconds: float
    lag_max_seconds: float


@dataclass(slots=True)
class Contender:
    """A running proxy with its own servers and client."""

    client: Client
    servers: Sequence[Server]
    outcome: Outcome = field(default_factory=Outcome)

    async def complete(self, job: Job, due_at: float, patience_seconds: float) -> None:
        """Send a job until it succeeds or times out, and record the time since it was due."""
        try:
            async with asyncio.timeout(patience_seconds):
                while await post_job(self.client, job.seconds) != HTTPStatus.OK:
                    self.outcome.failures += 1
                    await asyncio.sleep(RETRY_PAUSE_SECONDS)
        except TimeoutError:
            self.outcome.lost += 1
        self.outcome.latencies.append(time.monotonic() - due_at)


async def post_job(client: Client, seconds: float) -> int | None:
    """Send a job once, and return the response's status, or None if the connection failed."""
    return await client.post(JOB_PATH, f'{{"seconds": {seconds}}}')


async def start_proxy(proxy: AbstractContextManager[str], stack: AsyncExitStack) -> str:
    """Start a proxy and return its URL. It starts and stops in a thread, because the servers must keep answering."""
    url = await asyncio.to_thread(proxy.__enter__)
    stack.push_async_callback(asyncio.to_thread, proxy.__exit__, None, None, None)
    return url


async def run_scenes(
    scenes: Sequence[Scene], names: Sequence[str], seconds: float, folder: Path
) -> tuple[list[dict[str, Outcome]], Disturbance]:
    """Run scenes at the same time, and return each one's outcomes by contender.

    No proxy starts or stops while any scene is measured.
    """
    stacks = [AsyncExitStack() for _ in scenes]
    try:
        async with asyncio.TaskGroup() as group:
            starts = [
                group.create_task(start_contenders(scene, names, folder / str(scene.seed), stack))
                for scene, stack in zip(scenes, stacks, strict=True)
            ]
        lineups = [start.result() for start in starts]
        await asyncio.sleep(SETTLE_SECONDS)
        async with asyncio.TaskGroup() as group:
            for scene, lineup in zip(scenes, lineups, strict=True):
                group.create_task(play(scene, list(lineup.values()), seconds))
            disturbance = await measure_disturbance(seconds)
    finally:
        await asyncio.gather(*(stack.aclose() for stack in stacks))
    return [{name: contender.outcome for name, contender in lineup.items()} for lineup in lineups], disturbance


async def start_contenders(
    scene: Scene, names: Sequence[str], folder: Path, stack: AsyncExitStack
) -> dict[str, Contender]:
    """Start each contender of a scene in front of its own servers."""
    contenders = {}
    for name in names:
        servers = build_servers(scene)
        addresses = [await stack.enter_async_context(server.listen()) for server in servers]
        url = await start_proxy(run_contender(name, addresses, scene.slots, folder / name), stack)
        contenders[name] = Contender(stack.enter_context(closing(Client(url))), servers)
    return contenders


async def play(scene: Scene, contenders: Sequence[Contender], seconds: float) -> None:
    """Send each of a scene's requests to all contenders, start its fault, and wait for all responses."""
    jobs = scene.draw_jobs(seconds)
    started_at = time.monotonic()
    async with asyncio.TaskGroup() as group:
        group.create_task(start_fault(scene, contenders, scene.fault_at_share * seconds))
        for index, job in enumerate(jobs):
            due_at = started_at + job.at_seconds
            await asyncio.sleep(max(due_at - time.monotonic(), 0.0))
            first = index % len(contenders)  # they take turns, because the first is sent slightly earlier
            for contender in (*contenders[first:], *contenders[:first]):
                group.create_task(contender.complete(job, due_at, scene.patience_seconds))


async def start_fault(scene: Scene, contenders: Sequence[Contender], delay_seconds: float) -> None:
    """Slow down or break the same server of every contender after a delay."""
    await asyncio.sleep(delay_seconds)
    for contender in contenders:
        apply_fault(scene, contender.servers)


async def measure_disturbance(seconds: float) -> Disturbance:
    """Watch the machine's CPU usage and the event loop's lag for this long."""
    idle_before = read_idle_seconds()
    started_at = time.monotonic()
    lags = []
    while (now := time.monotonic()) < started_at + seconds:
        await asyncio.sleep(LAG_INTERVAL_SECONDS)
        lags.append(time.monotonic() - now - LAG_INTERVAL_SECONDS)
    idle_share = (read_idle_seconds() - idle_before) / (now - started_at) / (os.cpu_count() or 1)
    return Disturbance(1.0 - idle_share, os.getloadavg()[0], percentile(sorted(lags), 0.99) or 0.0, max(lags))


def read_idle_seconds() -> float:
    """Return the idle time of all cores since the machine started."""
    return float(Path("/proc/uptime").read_text(encoding="ascii").split()[1])
