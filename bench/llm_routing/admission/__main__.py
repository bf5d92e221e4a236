"""`make bench-admission`: measure what admission control gains under overload, and what it costs below capacity.

The routers are the real programs. Each setup gets its own fleet of eight simulated vLLM servers and the same traffic.
The setups of a batch run side by side, each in its own process; `fleet.py` explains their clock.

Environment variables, where lists are separated by commas:
    AGENTS_TRACE, CHATS_TRACE: trace files in the formats of `traces.py`. The defaults are synthetic.
    BENCH_ROUTERS: some of trimtab (without admission control), admission (with it), previous (the previous release
        with it), serve (`trimtab serve`), smg and vllm-router.
    BENCH_WORKLOADS: some of agents, chats, unshared, system-prompts, hot and short. The last two are not overloaded.
    BENCH_LOADS: multiples of each workload's capacity, 0.8,1.5 by default. The peers run only those above 1.
    BENCH_SEEDS: 1 by default.
    BENCH_GATEWAYS: the numbers of Trimtab gateways to try, 1,3 by default. The peers run as one instance.
    BENCH_POLICIES: a YAML list of changes to the policy's `spec`, each of which is one setup with admission control.
        Durations are in simulated time. For example: [{}, {admission: {maxWait: 2s}}]
    BENCH_GATEWAY_FLAGS: further flags for the gateways with admission control, separated by spaces.
    BENCH_LIMITS: the peers' concurrency limits. By default each workload has its own.
    BENCH_PACE: a factor for every speedup. Use less than 1 if the machine is too slow. It also scales the peers' queue
        timeout, which is 2 or 3 simulated seconds by default.
    BENCH_LENGTH: a factor for the duration of every run. The capacities were measured at 1.
    BENCH_VLLM_ROUTER, BENCH_SMG: paths of these programs. By default they are installed into `.bench`.
    BENCH_LOGS: a new folder in which to keep the routers' logs.
"""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import os
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from threading import Barrier, BrokenBarrierError
from typing import NamedTuple

import yaml

from bench.llm_routing.admission.fleet import RealTimeFleet
from bench.llm_routing.admission.results import Case, Comparison, RunResult
from bench.llm_routing.admission.scenarios import SCENARIOS, Scenario
from bench.llm_routing.admission.setups import (
    DEFAULT_SPEC,
    PEERS,
    ROUTERS,
    Setup,
    list_peer_setups,
    list_trimtab_setups,
)
from bench.llm_routing.results import PREVIOUS, SERVE
from bench.llm_routing.routers import VLLM_ROUTER, Site, extract_previous_release, install_peer
from bench.llm_routing.settings import read_names, read_numbers, read_trace_paths
from bench.llm_routing.workloads import Run, TracePaths
from bench.report import Report
from lab.process import LabError
from lab.sim.server import Server
from trimtab_gateway.standalone.monitor import INSPECT_SECONDS

SETTLE_SECONDS = 2.0
"""Real time for a router to discover all servers, before each run."""
CACHE_DISCOVERY_SECONDS = 30.0
"""Simulated time for a scrape and a controller tick, after which gateways know a changed cache size."""
MAX_REAL_INTERVAL_SECONDS = 3.0
"""Caps the scrape and tick interval, because on a slow clock the first ranking would take a minute."""
BARRIER_TIMEOUT_SECONDS = 300.0


class Trial(NamedTuple):
    """A run at a multiple of its scenario's capacity."""

    scenario: Scenario
    load: float
    run: Run


@dataclass(frozen=True)
class Batch:
    """Setups that start together, and play the same trials side by side."""

    setups: Sequence[Setup]
    trials: Sequence[Trial]
    speedup: float
    engine_type: type[Server]


async def play_trials(setup: Setup, batch: Batch, folder: Path, barrier: Barrier) -> list[tuple[Case, RunResult]]:
    """Start a fleet and its routers, and play the trials one after the other.

    Raises:
        LabError: a router did not start, or vllm-router did not route by prompt.
    """
    fleet = RealTimeFleet(batch.speedup, batch.engine_type)
    cache_tokens = batch.trials[0].run.workload.kv_cache_tokens
    fleet.set_cache_size(cache_tokens)
    results = []
    with ExitStack() as stack:
        site = Site(await fleet.listen(), folder, stack, batch.speedup)
        site = replace(site, interval_seconds=min(site.interval_seconds, MAX_REAL_INTERVAL_SECONDS * batch.speedup))
        gateways = [instance.url for instance in await asyncio.to_thread(setup.start, site)]
        for scenario, load, run in batch.trials:
            if run.workload.kv_cache_tokens != cache_tokens:
                cache_tokens = run.workload.kv_cache_tokens
                fleet.set_cache_size(cache_tokens)
                inspect_seconds = INSPECT_SECONDS if setup.router == SERVE else 0.0
                await asyncio.sleep(CACHE_DISCOVERY_SECONDS / batch.speedup + inspect_seconds)
            users, _ = await asyncio.gather(asyncio.to_thread(run.users), asyncio.sleep(SETTLE_SECONDS))
            gc.freeze()  # scanning the traces would stall the event loop
            await asyncio.to_thread(barrier.wait)  # another setup's start would take the CPU from this run
            result = await fleet.play(run, users, gateways, retries=scenario.is_closed_loop)
            figures = f"{result.goodput_rps:.2f} good/s, {result.attainment:.0%} within the SLO"
            warning = " (DISTORTED)" if result.is_distorted else ""
            print(f"{run.name}, {setup.name} x {setup.gateways}: {figures}{warning}", flush=True)
            results.append((Case(run.workload.name, load, setup), result))
    if setup.router == VLLM_ROUTER and not any(server.tokenize_calls for server in fleet.servers):
        raise LabError("vllm-router never asked for tokens, so it routed by load alone and the comparison is void")
    return results


def measure(setup: Setup, batch: Batch, folder: Path, barrier: Barrier) -> list[tuple[Case, RunResult]]:
    """Measure one setup. This is the entry point of its process."""
    try:
        folder.mkdir(parents=True)
        return asyncio.run(play_trials(setup, batch, folder, barrier))
    except BrokenBarrierError:
        raise LabError("another setup failed or did not start in time") from None
    except BaseException as error:
        print(f"{setup.name} x {setup.gateways} failed: {error}", file=sys.stderr, flush=True)
        barrier.abort()
        raise


def run_batch(batch: Batch, folder: Path) -> list[tuple[Case, RunResult]]:
    """Measure all setups of a batch."""
    context = multiprocessing.get_context("fork")
    with context.Manager() as manager, ProcessPoolExecutor(len(batch.setups), context) as pool:
        barrier = manager.Barrier(len(batch.setups), timeout=BARRIER_TIMEOUT_SECONDS)
        futures = [
            pool.submit(measure, setup, batch, folder / f"{number}-{setup.router}-{setup.gateways}", barrier)
            for number, setup in enumerate(batch.setups)
        ]
        return [result for future in futures for result in future.result()]


def read_trials(paths: TracePaths) -> list[Trial]:
    """List the selected trials, with the lowest load first so that no overload affects a later trial below capacity."""
    length = float(os.environ.get("BENCH_LENGTH", "1"))
    trials = []
    for load in sorted(map(float, os.environ.get("BENCH_LOADS", "0.8,1.5").split(","))):
        for name in read_names("BENCH_WORKLOADS", SCENARIOS):
            scenario = SCENARIOS[name]
            if load > 1 and not scenario.peer_limits:
                continue
            seconds = length * scenario.workload.seconds
            workload = replace(scenario.workload, load=load * scenario.capacity_for(paths), seconds=seconds)
            runs = [Run(workload, seed, paths, label=f"load {load}") for seed in read_numbers("BENCH_SEEDS", "1")]
            trials += [Trial(scenario, load, run) for run in runs]
    return trials


def plan_batches(trials: Sequence[Trial], routers: Sequence[str]) -> list[Batch]:
    """Group the trials by what needs a restart: the speedup for Trimtab, and the limits for the peers."""
    pace = float(os.environ.get("BENCH_PACE", "1"))
    specs = yaml.safe_load(os.environ.get("BENCH_POLICIES", "")) or [DEFAULT_SPEC]
    if not isinstance(specs, list) or not all(isinstance(spec, dict) for spec in specs):
        sys.exit("BENCH_POLICIES: expected a YAML list of mappings, such as [{admission: {maxWait: 2s}}]")
    flags = os.environ.get("BENCH_GATEWAY_FLAGS", "").split()
    gateway_counts = read_numbers("BENCH_GATEWAYS", "1,3")
    trimtabs = [setup for count in gateway_counts for setup in list_trimtab_setups(count, specs, flags)]

    groups: dict[tuple[tuple[Setup, ...], float, type[Server]], list[Trial]] = defaultdict(list)
    for trial in trials:
        scenario = trial.scenario
        candidates = [(trimtabs, scenario.speedup)]
        if trial.load > 1:
            limits = read_numbers("BENCH_LIMITS", ",".join(map(str, scenario.peer_limits)))
            candidates.append((list_peer_setups(limits), scenario.peer_speedup))
        for setups, speedup in candidates:
            if selected := tuple(setup for setup in setups if setup.router in routers):
                groups[selected, pace * speedup, scenario.engine_type].append(trial)
    return [Batch(setups, group, speedup, engine_type) for (setups, speedup, engine_type), group in groups.items()]


def main() -> int:
    paths = read_trace_paths()
    routers = read_names("BENCH_ROUTERS", ROUTERS)
    batches = plan_batches(read_trials(paths), routers)
    if not batches:
        sys.exit("nothing to run: hot and short run only at loads up to 1, and the peers only at loads above 1")
    for peer in set(PEERS) & set(routers):
        install_peer(peer)
    if PREVIOUS in routers:
        extract_previous_release()

    report = Report(f"Admission control (agents: {paths.agents or 'synthetic'}, chats: {paths.chats or 'synthetic'})")
    results = []
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as temporary:
        folder = Path(os.environ.get("BENCH_LOGS", temporary)).resolve()
        for number, batch in enumerate(batches):
            results += run_batch(batch, folder / f"batch-{number}")
    comparison = Comparison(results)
    comparison.add_rows(report)
    comparison.add_checks(report)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
