"""Measure one run: a workload's seed through a newly started router."""

import asyncio
import time
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

from bench.capacity.routers import Site
from bench.real_models.cpu import read_cpu_seconds, take_turns
from bench.real_models.fleets import Fleet, MiniLmFleet
from bench.real_models.routers import ROUTERS
from bench.real_models.traffic import Chats, Embeddings
from bench.real_models.workloads import WORKLOADS
from trimtab_gateway.commands.compare.responses import Result


@dataclass(frozen=True, kw_only=True)
class Run:
    """One run's figures. Only successful requests have a latency and a TTFT."""

    workload: str
    servers: str
    router: str
    seed: int
    failures: list[str]
    latencies_seconds: list[float]
    ttfts_seconds: list[float]
    computed_tokens: int
    loads: int
    cpu_seconds: list[float]
    """Of each server."""
    traffic_seconds: float
    total_seconds: float
    """Including the start of the servers and the router."""

    @property
    def requests(self) -> int:
        return len(self.latencies_seconds) + len(self.failures)

    @property
    def busiest_share(self) -> float:
        return max(self.cpu_seconds) / (sum(self.cpu_seconds) or 1)


def mean_or_none(values: Iterable[float]) -> float | None:
    samples = list(values)
    return fmean(samples) if samples else None


def measure_run(fleet: Fleet, workload: str, router: str, seed: int) -> Run:
    started = time.monotonic()
    fleet.prepare_run()
    processes = list(fleet.processes.values())
    with TemporaryDirectory(prefix="trimtab-router-") as folder, ExitStack() as stack:
        url = ROUTERS[router](Site(list(fleet.processes), Path(folder), stack))
        tokens_before = fleet.count_computed_tokens()
        cpu_before = {process: read_cpu_seconds(process) for process in processes}
        with take_turns(processes, fleet.weights):
            traffic_started = time.monotonic()
            results = asyncio.run(_play(WORKLOADS[workload].traffic, fleet, url, seed))
            traffic_seconds = time.monotonic() - traffic_started
        cpu_seconds = [read_cpu_seconds(process) - cpu_before[process] for process in processes]
    successes = [result for result in results if not result.failure]
    return Run(
        workload=workload,
        servers=fleet.describe(),
        router=router,
        seed=seed,
        failures=[result.failure for result in results if result.failure],
        latencies_seconds=[result.latency_seconds for result in successes],
        ttfts_seconds=[result.ttft_seconds for result in successes if result.ttft_seconds is not None],
        computed_tokens=fleet.count_computed_tokens() - tokens_before,
        loads=fleet.count_loads(),
        cpu_seconds=cpu_seconds,
        traffic_seconds=traffic_seconds,
        total_seconds=time.monotonic() - started,
    )


async def _play(traffic: Chats | Embeddings, fleet: Fleet, url: str, seed: int) -> list[Result]:
    if isinstance(traffic, Chats):
        return await traffic.play(url, seed)
    assert isinstance(fleet, MiniLmFleet)
    return await traffic.play(url, seed, fleet.capacity_rps)
