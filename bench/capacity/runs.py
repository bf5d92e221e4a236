"""Measure single runs in worker processes, and keep each result as a JSON file."""

import argparse
import asyncio
import gc
import json
import multiprocessing
import tempfile
from collections.abc import Collection
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, replace
from math import inf
from pathlib import Path
from random import Random
from typing import NamedTuple

import uvloop

from bench.capacity import dynamo
from bench.capacity.clocks import RealClock, StopClock
from bench.capacity.fleet import Attempt, Fleet
from bench.capacity.routers import (
    DYNAMO,
    PEER_VERSIONS,
    PREVIOUS,
    SERVE,
    SMG,
    VLLM_ROUTER,
    Site,
    extract_previous_release,
    install_peer,
)
from bench.capacity.setups import PEERS, ROUTERS, Setup
from lab.process import LabError
from lab.simulations.arguments import existing_file, positive
from lab.simulations.llm_fleets.results import RunResult
from lab.simulations.llm_fleets.workloads import WORKLOADS, Run, TracePaths
from lab.simulations.report import describe_machine

SETTLE_SECONDS = 3.0
"""Real time for a router to discover all servers and their cache size."""
MAX_REAL_INTERVAL_SECONDS = 3.0
"""Caps the scrape and tick interval, because on a slow clock the first ranking would take a minute."""
PROCESSES = multiprocessing.get_context("forkserver")


class Job(NamedTuple):
    """One run: a setup with a fleet of its own, under a workload at one load."""

    workload: str
    setup: Setup
    load: float
    seed: int

    @property
    def name(self) -> str:
        router, instances, setting = self.setup
        return f"{self.workload}.{router}.x{instances}.{setting}.load{self.load:g}.seed{self.seed}"


class Store:
    """A folder with one JSON file for each run."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def read(self, job: Job) -> RunResult | None:
        """Return a run's result, or None if it has not been measured.

        Raises:
            LabError: another version of the benchmark has stored it.
        """
        path = self.folder / f"{job.name}.json"
        try:
            return RunResult(**json.loads(path.read_text())["result"]) if path.exists() else None
        except TypeError:
            raise LabError(f"{path} is from another version of the benchmark; pass another --results") from None

    def write(self, job: Job, result: RunResult) -> None:
        """Store a run's result atomically."""
        part = self.folder / f"{job.name}.part"
        part.write_text(json.dumps({"result": asdict(result), "machine": describe_machine()}) + "\n")
        part.replace(part.with_suffix(".json"))

    def delete(self, workloads: Collection[str], routers: Collection[str]) -> None:
        """Delete the runs of these routers under these workloads."""
        for workload in workloads:
            for router in routers:
                for path in self.folder.glob(f"{workload}.{router}.x*.json"):
                    path.unlink()

    def bind_traces(self, paths: TracePaths) -> None:
        """Create the folder, and record its traces.

        Raises:
            LabError: its runs used other traces.
        """
        names = " and ".join(path.name if path else "synthetic" for path in (paths.agents, paths.chats))
        record = self.folder / "traces.txt"
        if record.exists() and (recorded := record.read_text().strip()) != names:
            raise LabError(f"the runs in {self.folder} used the traces {recorded}; pass those, or another --results")
        self.folder.mkdir(parents=True, exist_ok=True)
        record.write_text(f"{names}\n")


class Conditions(NamedTuple):
    """What the runs of one command have in common. `logs` is a folder in which to keep the routers' logs."""

    store: Store
    traces: TracePaths
    clock_type: type[StopClock | RealClock]
    speedup: float
    logs: Path | None


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags that select and store runs."""
    routers = (SERVE, *PEERS)
    add = parser.add_argument
    add("--routers", nargs="*", choices=ROUTERS, default=routers, help="what to measure; with none, only report")
    add("--instances", nargs="+", type=int, choices=(1, 3), default=(1,), help="of each router; default: 1")
    add("--seeds", nargs="+", type=int, default=(1, 2, 3), metavar="N", help="the first also picks peers' settings")
    add("--agents-trace", type=existing_file, metavar="FILE", help="in the format of traces.py; default: synthetic")
    add("--chats-trace", type=existing_file, metavar="FILE", help="in Mooncake's format; default: synthetic")
    add("--results", type=Path, default=Path("out/results"), metavar="DIR", help="default: %(default)s")
    add("--again", action="store_true", help="first delete the stored runs of the selected routers and workloads")
    add("--jobs", type=positive(int), default=6, metavar="N", help="how many runs to measure side by side")
    add("--speedup", type=positive(float), default=10.0, metavar="X", help="simulated seconds per real second")
    add("--logs", type=Path, metavar="DIR", help="keep the routers' logs here")


def prepare(
    options: argparse.Namespace, workloads: Collection[str], clock_type: type[StopClock | RealClock]
) -> Conditions:
    """Prepare the results folder, and install the selected routers."""
    store = Store(options.results.resolve())
    traces = TracePaths(options.agents_trace, options.chats_trace)
    if options.routers:
        store.bind_traces(traces)
    if options.again:
        store.delete(workloads, options.routers)
    for peer in PEER_VERSIONS.keys() & set(options.routers):
        install_peer(peer)
    if DYNAMO in options.routers:
        dynamo.install()
    if PREVIOUS in options.routers:
        extract_previous_release()
    return Conditions(store, traces, clock_type, options.speedup, options.logs)


def start_workers(count: int) -> ProcessPoolExecutor:
    """Start the processes that `measure` runs in."""
    PROCESSES.set_forkserver_preload([__name__])
    return ProcessPoolExecutor(count, PROCESSES, max_tasks_per_child=1)


def measure(job: Job, conditions: Conditions) -> None:
    """Measure a run and store its result."""
    with ExitStack() as stack:
        if conditions.logs:
            conditions.logs.mkdir(parents=True, exist_ok=True)
            folder = tempfile.mkdtemp(prefix=f"{job.name}.", dir=conditions.logs.resolve())
        else:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-"))
        result = uvloop.run(_play(job, conditions, Path(folder)))
    conditions.store.write(job, result)
    warning = " (distorted)" if result.is_distorted else ""
    print(f"{job.name}: {result.attainment:.1%} within the SLO, {result.goodput_rps:.2f}/s{warning}", flush=True)


async def _play(job: Job, conditions: Conditions, folder: Path) -> RunResult:
    workload = replace(WORKLOADS[job.workload], load=job.load)
    speedup = conditions.speedup
    fleet = Fleet(Run(workload, job.seed, conditions.traces), speedup, job.setup.headers)
    for server in fleet.servers:  # over HTTP, smg discovers only SGLang's ranks
        server.poses_as_sglang = job.setup.router == SMG and workload.ranks > 1
    with ExitStack() as stack:
        site = Site(await fleet.listen(), folder, stack, speedup)
        site = replace(site, interval_seconds=min(site.interval_seconds, MAX_REAL_INTERVAL_SECONDS * speedup))
        if job.setup.router == DYNAMO:
            router = await dynamo.start(fleet.servers, dynamo.SETTINGS[job.setup.setting], stack)
            return await fleet.play(router.choose_url, StopClock(inf))  # its choices do not depend on time
        instances = await asyncio.to_thread(job.setup.start, site, workload)
        await asyncio.sleep(SETTLE_SECONDS)
        gc.freeze()  # scanning the traces would stall the event loop
        rng = Random(job.seed)

        async def choose_instance(_attempt: Attempt) -> str:
            return rng.choice(instances).url

        result = await fleet.play(choose_instance, conditions.clock_type(speedup))
    needs_tokens = job.setup.router == VLLM_ROUTER and job.setup.setting.startswith("cache_aware")
    if needs_tokens and not any(server.tokenize_calls for server in fleet.servers):
        raise LabError(f"{job.name}: vllm-router never asked for tokens, so it routed by load alone")
    return result
