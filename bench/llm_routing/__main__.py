"""`make bench-llm-routing`: compare the goodput of Trimtab, Envoy least-request, vllm-router and smg.

The routers are the real programs. Each gets its own fleet of eight simulated vLLM servers and the same traffic, without
a session header. The fleets run side by side, each in its own process; `fleet.py` explains their clock.

Environment variables, where lists are separated by commas:
    AGENTS_TRACE, CHATS_TRACE: trace files in the formats of `traces.py`. The defaults are synthetic.
    BENCH_ROUTERS: some of trimtab, previous (its previous release), serve (`trimtab serve`), envoy, vllm-router,
        smg and smg-mesh, whose instances share their state.
    BENCH_WORKLOADS: some of agents, chats, system-prompts, unshared and hot.
    BENCH_SEEDS: 1,2,3 by default.
    BENCH_GATEWAYS: the numbers of router instances to try, 1,3 by default.
    BENCH_LOAD: a factor for the load of every workload.
    BENCH_SPEEDUP: the most simulated seconds per real second. The default of 10 is the highest at which smg can poll
        its servers as often as it would in real time.
    BENCH_VLLM_ROUTER, BENCH_SMG: paths of these programs. By default they are installed into `.bench`.
    BENCH_LOGS: a new folder in which to keep the routers' logs.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from bench.llm_routing.fleet import Fleet
from bench.llm_routing.results import PREVIOUS, SERVE, Comparison, RunResult, Setup
from bench.llm_routing.routers import (
    PEER_VERSIONS,
    ROUTERS,
    SMG,
    SMG_MESH,
    VLLM_ROUTER,
    Site,
    extract_previous_release,
    install_peer,
)
from bench.llm_routing.settings import read_names, read_numbers, read_trace_paths
from bench.llm_routing.workloads import WORKLOADS, Run
from bench.report import Report
from lab.process import LabError
from trimtab_gateway.standalone.monitor import INSPECT_SECONDS

SPEEDUP = float(os.environ.get("BENCH_SPEEDUP", "10"))
SETTLE_SECONDS = 4.0
"""Real time for a router to discover all servers and their cache size, before each run."""


async def play_runs(setup: Setup, runs: Sequence[Run], folder: Path) -> list[RunResult]:
    """Start a fleet and its routers, and play the runs one after the other.

    Raises:
        LabError: a router did not start, or vllm-router did not route by prompt.
    """
    fleet = Fleet(SPEEDUP)
    results = []
    with ExitStack() as stack:
        site = Site(await fleet.listen(), folder, stack, SPEEDUP)
        instances = await asyncio.to_thread(ROUTERS[setup.router], site, setup.gateways)
        cache_tokens = None
        for run in runs:
            has_new_cache = run.workload.kv_cache_tokens != cache_tokens
            cache_tokens = run.workload.kv_cache_tokens
            fleet.set_cache_size(cache_tokens)
            await asyncio.sleep(SETTLE_SECONDS + (INSPECT_SECONDS if has_new_cache and setup.router == SERVE else 0.0))
            result = await fleet.play(run, [instance.url for instance in instances])
            print(f"{run.name}, {setup.router} x {setup.gateways}: {result.goodput_rps:.2f} good/s", flush=True)
            results.append(result)
    if setup.router == VLLM_ROUTER and not any(server.tokenize_calls for server in fleet.servers):
        raise LabError("vllm-router never asked for tokens, so it routed by load alone and the comparison is void")
    return results


def measure(setup: Setup, runs: Sequence[Run], folder: Path) -> list[RunResult]:
    """Measure one setup. This is the entry point of its process."""
    folder /= f"{setup.router}-{setup.gateways}"
    folder.mkdir(parents=True)
    return asyncio.run(play_runs(setup, runs, folder))


def main() -> int:
    paths = read_trace_paths()
    load_factor = float(os.environ.get("BENCH_LOAD", "1"))
    workloads = [WORKLOADS[name] for name in read_names("BENCH_WORKLOADS", WORKLOADS)]
    workloads = [replace(workload, load=workload.load * load_factor) for workload in workloads]
    runs = [Run(workload, seed, paths) for workload in workloads for seed in read_numbers("BENCH_SEEDS", "1,2,3")]
    routers = read_names("BENCH_ROUTERS", ROUTERS)
    setups = [Setup(router, gateways) for gateways in read_numbers("BENCH_GATEWAYS", "1,3") for router in routers]
    if SMG in routers:  # a mesh of one instance is plain smg
        setups = [setup for setup in setups if setup != Setup(SMG_MESH, 1)]
    for peer in PEER_VERSIONS.keys() & {router.replace(SMG_MESH, SMG) for router in routers}:
        install_peer(peer)
    if PREVIOUS in routers:
        extract_previous_release()

    report = Report(f"LLM routing (agents: {paths.agents or 'synthetic'}, chats: {paths.chats or 'synthetic'})")
    with (
        tempfile.TemporaryDirectory(prefix="trimtab-bench-") as temporary,
        ProcessPoolExecutor(len(setups), multiprocessing.get_context("fork")) as pool,
    ):
        folder = Path(os.environ.get("BENCH_LOGS", temporary)).resolve()
        futures = {setup: pool.submit(measure, setup, runs, folder) for setup in setups}
        comparison = Comparison({setup: future.result() for setup, future in futures.items()})
    comparison.add_rows(report)
    comparison.add_checks(report)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
