"""Play random scenes in real time through `serve`, beside HAProxy with `maxconn 1`. Each starts with empty servers."""

import argparse
import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from statistics import geometric_mean

from lab.models.servers.plain import build_servers
from lab.simulations.gateway.clients import Clients, ClientSpec
from lab.simulations.gateway.replay import SETTLE_SECONDS, listen, run_haproxy, run_trimtab, start_proxy
from lab.simulations.gateway.scripted import Run
from lab.simulations.report import Report
from lab.simulations.swaps.command import MAX_RATIOS, WORSE
from lab.simulations.swaps.contenders import measure
from lab.simulations.swaps.workloads import HOLDS, Workload, draw_workload

HAPROXY_SLOTS = "haproxy-slots"
TRIMTAB_SLOTS = "serve-slots"
TRIMTAB = "serve"
CONTENDERS = {
    HAPROXY_SLOTS: partial(run_haproxy, maxconn=1),
    TRIMTAB_SLOTS: partial(run_trimtab, flags=["--slots=1"]),
    TRIMTAB: run_trimtab,
}
CLIENTS = ClientSpec(patience_seconds=120.0)
REQUEST_SECONDS = 0.2
"""The real time of a mean request. Less shortens a run, and gives the machine's load more weight."""


def fit_into(workload: Workload, seconds: float) -> Workload:
    """Speed a workload up, and drop the requests that are due more than this time after the first."""
    calls = [replace(call, at_seconds=REQUEST_SECONDS * call.at_seconds) for call in workload.calls]
    end = calls[0].at_seconds + max(seconds, 0.0)
    fleet = workload.fleet._replace(speeds=[speed / REQUEST_SECONDS for speed in workload.fleet.speeds])
    return Workload(fleet, [call for call in calls if call.at_seconds <= end])


async def play_all(workloads: dict[int, Workload]) -> dict[tuple[int, str], Run]:
    """Start each contender with its own servers, and then play all workloads at the same time."""
    runs = {}
    plays = []
    async with AsyncExitStack() as stack:
        for seed, workload in workloads.items():
            for name, proxy in CONTENDERS.items():
                servers = build_servers(*workload.fleet)
                clients = Clients(await start_proxy(proxy, await listen(servers, stack), stack), CLIENTS)
                runs[seed, name] = Run(servers, records=clients.records)
                plays.append(partial(clients.play, workload.calls))
        await asyncio.sleep(SETTLE_SECONDS)
        await asyncio.gather(*(play() for play in plays))
    return runs


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench model-swaps-live", description=__doc__)
    parser.add_argument("--seeds", nargs=2, type=int, default=(1000, 1005), metavar=("FIRST", "END"))
    parser.add_argument("--holds", choices=HOLDS, default="one", help="the models in a server's memory")
    parser.add_argument("--seconds", type=float, default=120.0, help="a longer scene is cut off; default: 120")
    options = parser.parse_args(argv)
    seeds = range(*options.seeds)
    if not seeds:
        parser.error("--seeds needs an END above FIRST")
    workloads = {seed: fit_into(draw_workload(seed, options.holds), options.seconds) for seed in seeds}
    report = Report("latency in seconds on servers that swap models")
    runs = asyncio.run(play_all(workloads))

    latencies = {(seed, name): measure(run, workloads[seed]) for (seed, name), run in runs.items()}
    means = {key: latency.mean for key, latency in latencies.items()}
    tails = {key: latency.p95 for key, latency in latencies.items()}
    for (seed, name), run in runs.items():
        sizes = {"servers": len(run.servers), "requests": len(run.records), "failed": len(run.records) - run.count(200)}
        loads = sum(server.loads for server in run.servers)
        report.row(seed=seed, balancer=name, **sizes, loads=loads, mean=means[seed, name], p95=tails[seed, name])
    stated_limit = MAX_RATIOS[options.holds]
    half_gain_limit = max(stated_limit, (1 + stated_limit) / 2)
    for name, limit in ((TRIMTAB_SLOTS, stated_limit), (TRIMTAB, half_gain_limit)):
        for statistic, values in (("mean", means), ("p95", tails)):
            ratio = geometric_mean(values[seed, name] / values[seed, HAPROXY_SLOTS] for seed in seeds)
            label = f"{name}: {statistic} relative to HAProxy"
            report.goal(label, ratio, f"at most {limit}", ratio <= limit)
            if name == TRIMTAB_SLOTS:
                report.check_timing(label, ratio, f"at most {WORSE * limit:.3g}", ratio <= WORSE * limit)
    return report.finish()
