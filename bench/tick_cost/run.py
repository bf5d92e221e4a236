"""Measure the controller's CPU time and memory for each tick, and check that they grow no faster than the policies.

Each number of policies has its own controller. They take turns, so that a busy machine affects all of them alike.
Two more controllers run the same few policies, one of them in a namespace that is crowded with unrelated pods.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import TextIO

from bench.tick_cost import fleet
from lab.cluster.emulator.emulator import write_kubeconfig
from lab.cluster.emulator.faults import Faults
from lab.cluster.emulator.server import Router, Server
from lab.cluster.emulator.store import Store
from lab.gateway import ROOT, environment_for
from lab.process import LabError
from lab.prometheus import PrometheusServer
from lab.redis import RedisServer
from lab.simulations.arguments import positive
from lab.simulations.report import Report

TICK_SECONDS = 15
WARM_UP_TICKS = 3
"""Ticks that are not measured: they create the HPAs, detect the scrape interval and fill the caches."""
HISTORY_SECONDS = 80
"""How long the servers were scraped before the first tick: more than the policies' window."""
POD_AGE_SECONDS = 3600
"""How far the controllers' clock is ahead of the pods' creation, so that none counts as warming up."""
NOISE_FACTOR = 1.1
"""A linear cost has exactly the ratio of the policies, so without this margin every second run would fail."""
CROWDED_FACTOR = 1.2
"""How much more a tick may cost beside unrelated pods."""


@dataclass
class Controller:
    """One controller's process, and the cost of its measured ticks."""

    checkout: Path
    policies: int
    process: subprocess.Popen[str]
    log: Path
    cpu_seconds: list[float] = field(default_factory=list)
    samples: list[int] = field(default_factory=list)
    peak_mib: float = 0.0

    def tick(self, at: int, *, is_measured: bool) -> None:
        """Run one tick. Raise `LabError` if it was cheap because it did not do all its work."""
        print(at, file=self.process.stdin, flush=True)
        cost = json.loads(self.process.stdout.readline() or "null")
        if cost is None or (is_measured and cost["complete"] < self.policies):
            raise LabError(f"a tick of {self.policies} policies was incomplete:\n{self.log.read_text()[-3000:]}")
        if is_measured:
            self.cpu_seconds.append(cost["cpu_seconds"])
            self.peak_mib = cost["peak_mib"]

    def cpu_ratio(self, other: Controller) -> float:
        """Return the median ratio of this controller's CPU time to another's in the same round."""
        return median(own / theirs for own, theirs in zip(self.cpu_seconds, other.cpu_seconds, strict=True))


def count_samples(query_log: TextIO) -> int:
    """Return how many samples Prometheus has read for the queries that it has logged since the last call."""
    return sum(json.loads(line)["stats"]["samples"]["totalQueryableSamples"] for line in query_log)


def start_controller(
    folder: Path,
    checkout: Path,
    services: list[fleet.Service],
    prometheus_url: str,
    stack: ExitStack,
    *,
    unrelated_pods: int = 0,
) -> Controller:
    """Start a checkout's controller, with a Redis and an emulated Kubernetes API of its own."""
    fleet.write_policies(folder / "policies", services)
    store = Store()
    fleet.create_workloads(store, services)
    fleet.create_unrelated_pods(store, services[0].namespace, unrelated_pods)
    kubernetes = Server(Router(store), Faults())
    stack.callback(kubernetes.stop)
    kubeconfig = write_kubeconfig(folder / "kubeconfig", kubernetes.url)
    redis = stack.enter_context(RedisServer.start(folder / "redis"))
    program = Path(__file__).with_name("controller.py")
    command = [sys.executable, "-P", program, folder / "policies", prometheus_url, redis.url, kubeconfig]
    log = folder / "controller.log"
    with log.open("w") as stderr:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": stderr}
        process = stack.enter_context(subprocess.Popen(command, env=environment_for(checkout), text=True, **pipes))
    return Controller(checkout, len(services), process, log)


def measure(
    options: argparse.Namespace, folder: Path, stack: ExitStack
) -> tuple[list[Controller], Controller, Controller]:
    """Run all rounds. Return the controllers by checkout and size, then the quiet and the crowded one."""
    fleets = [fleet.make_fleet(size, options.per_namespace) for size in sorted(set(options.policies))]
    start = int(time.time()) + POD_AGE_SECONDS
    ticks = range(start, start + (WARM_UP_TICKS + options.ticks) * TICK_SECONDS, TICK_SECONDS)
    mixed = {name: fleet.make_mixed_fleet(name) for name in ("quiet", "crowded")}
    unrelated = {"quiet": 0, "crowded": options.unrelated_pods}
    all_services = [service for services in (*fleets, *mixed.values()) for service in services]
    fleet.write_series(folder / "prometheus", all_services, start - HISTORY_SECONDS, ticks.stop, unrelated)
    prometheus = stack.enter_context(PrometheusServer.start(folder / "prometheus", query_log=folder / "queries"))
    query_log = stack.enter_context((folder / "queries").open())
    controllers = [
        start_controller(folder / f"{index}-{len(services)}", checkout.resolve(), services, prometheus.url, stack)
        for index, checkout in enumerate([ROOT, *options.against])
        for services in fleets
    ]
    quiet, crowded = (
        start_controller(folder / name, ROOT, services, prometheus.url, stack, unrelated_pods=unrelated[name])
        for name, services in mixed.items()
    )
    for index, at in enumerate(ticks):
        for controller in (*controllers, quiet, crowded):
            controller.tick(at, is_measured=index >= WARM_UP_TICKS)
            controller.samples.append(count_samples(query_log))
    return controllers, quiet, crowded


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench tick-cost", description=__doc__)
    add = parser.add_argument
    add("--policies", type=positive(int), nargs="+", default=[10, 100, 1000], help="default: 10 100 1000")
    add("--per-namespace", type=positive(int), default=10, metavar="POLICIES", help="default: 10")
    add("--unrelated-pods", type=positive(int), default=5000, help="in the crowded namespace; default: 5000")
    add("--ticks", type=positive(int), default=7, help="measured ticks of each controller; default: 7")
    add("--against", type=Path, nargs="+", default=[], metavar="CHECKOUT", help="also run these checkouts' controllers")
    options = parser.parse_args(argv)
    for checkout in options.against:
        if not (checkout / "controller" / "trimtab_controller").is_dir():
            parser.error(f"{checkout} is not a checkout of Trimtab")
    report = Report("cost of a tick, median of the rounds")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder, ExitStack() as stack:
        controllers, quiet, crowded = measure(options, Path(folder), stack)
    own = {controller.policies: controller for controller in controllers if controller.checkout == ROOT}
    for controller in controllers:
        cpu_ms = 1000 * median(controller.cpu_seconds)
        comparison = {"cpu_vs_this": controller.cpu_ratio(own[controller.policies])} if options.against else {}
        report.row(
            checkout="this" if controller.checkout == ROOT else controller.checkout.name,
            policies=controller.policies,
            cpu_ms=cpu_ms,
            cpu_ms_per_policy=cpu_ms / controller.policies,
            peak_mib=controller.peak_mib,
            **comparison,
        )
    for small, large in pairwise(own.values()):
        limit = NOISE_FACTOR * large.policies / small.policies
        sizes = f"{large.policies} / {small.policies} policies"
        for name, ratio in (("CPU time", large.cpu_ratio(small)), ("memory", large.peak_mib / small.peak_mib)):
            report.check(f"{name}, {sizes}", ratio, f"<= {limit:g}", ratio <= limit)
    crowded_ratios = {
        "CPU time": crowded.cpu_ratio(quiet),
        "memory": crowded.peak_mib / quiet.peak_mib,
        "Prometheus samples": sum(crowded.samples) / sum(quiet.samples),
    }
    for name, ratio in crowded_ratios.items():
        subject = f"{name}, with / without {options.unrelated_pods} unrelated pods"
        report.check(subject, ratio, f"<= {CROWDED_FACTOR:g}", ratio <= CROWDED_FACTOR)
    return report.finish()
