"""Measure a workload's seeds, each through newly started routers in a random order."""

import time
from collections.abc import Collection, Generator, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import uvloop

from bench.capacity.routers import Site
from bench.real_models.combining.load import Load, find_slo_rate
from bench.real_models.combining.routers import COMBINE, Router, Starter, start_router
from bench.real_models.combining.servers import start_servers
from bench.real_models.combining.workloads import COMBINING_WORKLOADS
from bench.real_models.cpu import read_cpu_seconds
from lab.clients.http1 import Client
from lab.process import LabError, Process

WARM_UP_CLIENTS = 8
WARM_UP_SECONDS = 1.5
"""Every router gets the same. Its queue is short, so most first checks of `--combine` fall into the measurement."""
PHASE_SECONDS = 5.0
FIRST_TRIAL_SHARE = 0.9
"""The search for the rate within the SLO starts at this share of the rate at which steady arrivals miss it."""
CHECKED_INPUTS = range(0, 96, 3)
"""The inputs whose answers are compared. They are among the first, which even the slowest run sends."""
MAX_DISTANCE = 1e-4
"""Rounding moves a unit vector by about 1e-6 in a combined call, and another input's is about 1 away."""


@dataclass(frozen=True)
class Phases:
    """The length of the closed loop and of each trial of a rate, and whether there are such trials."""

    seconds: float
    finds_slo_rate: bool


@dataclass(frozen=True, kw_only=True)
class CombiningRun:
    """One router's figures for one seed. The CPU times are per request of the closed loop.

    Attributes:
        router_cpu_ms: of all its processes. For Trimtab, it is the sum of the picker's and Envoy's.
        checks: the gateway's own checks of combined calls during the whole run, by their result.
    """

    workload: str
    router: str
    seed: int
    throughput_rps: float
    slo_rps: float | None
    server_cpu_ms: float
    client_cpu_ms: float
    router_cpu_ms: float
    picker_cpu_ms: float | None
    envoy_cpu_ms: float | None
    checked_answers: int
    wrong_answers: int
    failures: list[str]
    checks: dict[str, int] | None = None


class _Seed:
    """One seed's requests, and the answers that they get alone."""

    def __init__(self, name: str, seed: int, servers: Mapping[str, Process]) -> None:
        self._name = name
        self._workload = COMBINING_WORKLOADS[name]
        self._seed = seed
        self._servers = servers
        self._bodies = self._workload.draw_bodies(seed)
        self._expected: dict[int, bytes] = {}

    async def ask_servers(self) -> None:
        """Get the expected answers without a router, which also warms up the servers."""
        with closing(Client(self._workload.path)) as client:
            for index, url in zip(CHECKED_INPUTS, cycle(self._servers)):
                load = Load(client, url, self._bodies, CHECKED_INPUTS)
                if not await load.send(index):
                    raise LabError(f"{self._name}: a direct request failed: {load.failures[0]}")
                self._expected.update(load.answers)

    async def measure(self, router: Router, phases: Phases) -> CombiningRun:
        with closing(Client(self._workload.path)) as client:
            load = Load(client, router.url, self._bodies, CHECKED_INPUTS)
            await load.run_closed_loop(WARM_UP_CLIENTS, WARM_UP_SECONDS)
            server_cpu_before = self._read_server_cpu_seconds()
            router_cpu_before = router.read_cpu_seconds()
            client_cpu_before = time.process_time()
            started_at = time.monotonic()
            served = await load.run_closed_loop(self._workload.clients, phases.seconds)
            throughput_rps = served / (time.monotonic() - started_at)
            client_cpu_seconds = time.process_time() - client_cpu_before
            router_cpu_after = router.read_cpu_seconds()
            server_cpu_seconds = self._read_server_cpu_seconds() - server_cpu_before
            if not served:
                raise LabError(f"{self._name}: every request through {router.name} failed: {load.failures[0]}")
            slo_rps = await self._find_slo_rate(load, throughput_rps, phases) if phases.finds_slo_rate else None
        distances = [self._workload.measure_distance(body, self._expected[index]) for index, body in load.answers]
        cpu_ms = {pid: 1000 * (router_cpu_after[pid] - router_cpu_before[pid]) / served for pid in router.pids}
        router_cpu_ms = sum(cpu_ms.values())
        envoy_cpu_ms = sum(cpu_ms[pid] for pid in router.envoy_pids)
        return CombiningRun(
            workload=self._name,
            router=router.name,
            seed=self._seed,
            throughput_rps=throughput_rps,
            slo_rps=slo_rps,
            server_cpu_ms=1000 * server_cpu_seconds / served,
            client_cpu_ms=1000 * client_cpu_seconds / served,
            router_cpu_ms=router_cpu_ms,
            picker_cpu_ms=router_cpu_ms - envoy_cpu_ms if router.envoy_pids else None,
            envoy_cpu_ms=envoy_cpu_ms if router.envoy_pids else None,
            checked_answers=len(distances),
            wrong_answers=len(distances) - sum(distance <= MAX_DISTANCE for distance in distances),  # NaN is wrong
            failures=load.failures,
        )

    async def _find_slo_rate(self, load: Load, throughput_rps: float, phases: Phases) -> float:
        run_trial = partial(load.measure_p95_seconds, seconds=phases.seconds, seed=self._seed)
        slo_seconds = self._workload.slo_seconds
        ceiling_rps = throughput_rps * (1 + slo_seconds / phases.seconds)  # its backlog reaches the SLO as a trial ends
        return await find_slo_rate(run_trial, FIRST_TRIAL_SHARE * ceiling_rps, slo_seconds)

    def _read_server_cpu_seconds(self) -> float:
        return sum(map(read_cpu_seconds, self._servers.values()))


def order_routers(routers: Collection[str], workload: str, seed: int) -> Sequence[str]:
    order = list(routers)
    Random(f"{workload} {seed}").shuffle(order)
    return order


def measure_workload(
    name: str, routers: Mapping[str, Starter], seeds: Iterable[int], phases: Phases
) -> Generator[CombiningRun]:
    """Start the workload's servers once, and yield each run as it ends."""
    with start_servers(COMBINING_WORKLOADS[name].server) as servers:
        for number in seeds:
            seed = _Seed(name, number, servers)
            uvloop.run(seed.ask_servers())
            for router_name in order_routers(routers, name, number):
                with TemporaryDirectory(prefix="trimtab-router-") as folder, ExitStack() as stack:
                    site = Site(list(servers), Path(folder), stack)
                    router = start_router(router_name, routers[router_name], site)
                    run = uvloop.run(seed.measure(router, phases))
                    if router_name == COMBINE:
                        run = replace(run, checks=router.read_checks())
                yield run
