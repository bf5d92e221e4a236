"""Find the highest load at which 95 % of the requests meet the SLO, for Trimtab and its peers.

Runs are stored in the results folder, and are not repeated. The tables and `capacity.svg` cover all runs in it.
The clock stops while a request is routed. Scrapes and health checks still time out on a starved machine.
Dynamo runs only as one instance, in front of servers without ranks.
"""

import argparse
import sys
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from statistics import fmean
from threading import Lock

from bench.capacity import runs
from bench.capacity.chart import draw_chart
from bench.capacity.clocks import RealClock, StopClock
from bench.capacity.routers import DYNAMO, PREVIOUS, SERVE, TRIMTAB
from bench.capacity.runs import Conditions, Job, Store
from bench.capacity.search import CHART_STEPS, Capacity, Measure, Search, Tuning, last_passing_step, load_at
from bench.capacity.setups import PEERS, ROUTERS, Setup
from lab.process import LabError
from lab.simulations.llm_fleets.results import RunResult
from lab.simulations.llm_fleets.workloads import WORKLOADS
from lab.simulations.report import Report

DEFAULT_WORKLOADS = ("agents", "chats", "system-prompts", "reasoning")
MIN_RATIO = 0.9
"""Of Trimtab's capacity to that of a case which it should equal. The seeds differ by about as much."""


class NotMeasuredError(Exception):
    """The results folder lacks a run."""


@dataclass
class Curve:
    """What a search has found for one setting. `results` is by seed and step."""

    search: Search
    tuning: Tuning
    setup: Setup
    capacities: list[Capacity] = field(default_factory=list)
    results: dict[int, dict[int, RunResult]] = field(default_factory=dict)

    def trace(self, seeds: Sequence[int], measure: Measure) -> None:
        """Find each seed's capacity."""
        search = self.search
        first = search.bracket(self.setup, seeds[0], self.tuning.step, stride=2)
        step = last_passing_step(first)
        self._add(seeds[0], first)

        def trace_seed(seed: int) -> None:
            self._add(seed, search.bracket(self.setup, seed, max(step, min(first)), stride=1))

        with ThreadPoolExecutor() as threads:
            others = threads.map(trace_seed, seeds[1:])
            if max(first) < step + CHART_STEPS:
                (first[step + CHART_STEPS],) = measure([search.job(self.setup, step + CHART_STEPS, seeds[0])])
            list(others)

    def _add(self, seed: int, results: dict[int, RunResult]) -> None:
        self.results[seed] = results
        self.capacities.append(self.search.interpolate(results))

    @property
    def mean_load(self) -> float:
        return fmean(capacity.load for capacity in self.capacities)

    def points(self) -> dict[float, list[float]]:
        """Return the seeds' attainments by load."""
        points = defaultdict(list)
        for results in self.results.values():
            for step, result in results.items():
                points[load_at(self.search.workload, step)].append(result.attainment)
        return points


def trace_finalists(search: Search, seeds: Sequence[int], measure: Measure) -> list[Curve]:
    """Compare the settings with the first seed, and return the curves of the finalists, the best first."""
    tuning = search.tune(seeds[0])
    curves = [Curve(search, tuning, setup) for setup in tuning.finalists()]

    def trace(curve: Curve) -> None:
        with suppress(NotMeasuredError):
            curve.trace(seeds, measure)

    with ThreadPoolExecutor() as threads:
        list(threads.map(trace, curves))
    measured = [curve for curve in curves if curve.capacities]
    return sorted(measured, key=lambda curve: (len(curve.capacities), curve.mean_load), reverse=True)


def measure_curves(cases: Sequence[tuple[str, str, int]], options: argparse.Namespace, conditions: Conditions) -> int:
    """Run the searches side by side, and return the number that failed."""
    started: dict[Job, Future[None]] = {}
    lock = Lock()
    with runs.start_workers(options.jobs) as workers, ThreadPoolExecutor(len(cases)) as threads:

        def measure(jobs: Sequence[Job]) -> list[RunResult]:
            with lock:
                for job in jobs:
                    if job not in started and conditions.store.read(job) is None:
                        started[job] = workers.submit(runs.measure, job, conditions)
            for job in jobs:
                if job in started:
                    started[job].result()
            return [conditions.store.read(job) for job in jobs]

        futures = {
            case: threads.submit(trace_finalists, Search(*case, measure), options.seeds, measure) for case in cases
        }
        failures = 0
        for case, future in futures.items():
            try:
                future.result()
            except LabError as error:
                print(f"{case[0]}, {case[1]} x {case[2]}: {error}", file=sys.stderr)
                failures += 1
    return failures


def read_curves(store: Store, seeds: Sequence[int]) -> dict[tuple[str, str, int], list[Curve]]:
    """Repeat every search with the stored runs alone, and return the finalists that reach a capacity."""

    def read(jobs: Sequence[Job]) -> list[RunResult]:
        results = [store.read(job) for job in jobs]
        if None in results:
            raise NotMeasuredError
        return results

    curves = {}
    for workload in WORKLOADS:
        for case in ((workload, router, instances) for instances in (1, 3) for router in ROUTERS):
            with suppress(NotMeasuredError):
                if finalists := trace_finalists(Search(*case, read), seeds, read):
                    curves[case] = finalists
    return curves


def report_settings(finalists: dict[tuple[str, str, int], list[Curve]]) -> None:
    """Print each setting's share within the SLO at the load at which they were compared, and the finalists."""
    print("\nSettings tried, with the share within the SLO for the first seed:")
    for (workload, router, instances), curves in finalists.items():
        last = curves[0].tuning
        for tuning in filter(None, (last.earlier, last)):
            if tried := [f"{name} {result.attainment:.1%}" for name, result in tuning.results.items()]:
                print(f"{workload} at {load_at(workload, tuning.step):g}, {router} x {instances}: {', '.join(tried)}")
        if len(last.finalists()) > 1:
            found = {curve.setup: f"{curve.mean_load:.3g} ({len(curve.capacities)} seeds)" for curve in curves}
            capacities = [f"{setup.setting} {found.get(setup, 'not measured')}" for setup in last.finalists()]
            print(f"  capacity of the finalists: {', '.join(capacities)}")


def report_capacities(curves: dict[tuple[str, str, int], Curve]) -> int:
    """Print the capacities, and check Trimtab's against the cases that it should equal."""
    report = Report("capacity, in agents or requests/s: the mean and the range of the seeds")
    for (workload, router, instances), curve in curves.items():
        lowest = min(curve.capacities)
        highest = max(curve.capacities)
        report.row(
            workload=workload,
            router=router,
            instances=instances,
            setting=curve.setup.setting,
            capacity=f"{lowest.bound or highest.bound}{curve.mean_load:.3g}",
            range=f"{lowest.bound}{lowest.load:.3g} to {highest.bound}{highest.load:.3g}",
            requests_per_s=fmean(capacity.rps for capacity in curve.capacities),
            seeds=len(curve.capacities),
            failed=sum(result.failed for results in curve.results.values() for result in results.values()),
        )
        if router not in (SERVE, TRIMTAB):
            continue
        separate = "agents" if workload == "ranks" else workload.removeprefix("ranks-")
        equals = {
            "with one gateway": (workload, router, 1),
            "on separate servers": (separate, router, instances),
            **{f"of {other}": (workload, other, instances) for other in (PREVIOUS, SERVE, *PEERS)},
        }
        for name, case in equals.items():
            if case in curves and curves[case] is not curve:
                ratio = curve.mean_load / curves[case].mean_load
                record = report.check_timing if case[1] == PREVIOUS else report.goal
                record(
                    f"{workload} x {instances}: capacity / that {name}", ratio, f">= {MIN_RATIO}", ratio >= MIN_RATIO
                )
    return report.finish()


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench capacity", description=__doc__)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=DEFAULT_WORKLOADS)
    parser.add_argument("--real-clock", action="store_true", help="never stop the clock; needs an idle machine")
    runs.add_arguments(parser)
    options = parser.parse_args(argv)
    conditions = runs.prepare(options, options.workloads, RealClock if options.real_clock else StopClock)
    cases = [
        (workload, router, instances)
        for workload in options.workloads
        for instances in options.instances
        for router in options.routers
        if router != DYNAMO or instances == WORKLOADS[workload].ranks == 1
    ]
    failures = measure_curves(cases, options, conditions) if cases else 0
    finalists = read_curves(conditions.store, options.seeds)
    curves = {case: best for case, (best, *_) in finalists.items()}
    if not curves:
        raise LabError(f"{options.results} has no complete search for a capacity")
    chart = options.results / "capacity.svg"
    chart.write_text(draw_chart({case: curve.points() for case, curve in curves.items()}))
    report_settings(finalists)
    print(f"\nChart: {chart}")
    return max(report_capacities(curves), int(failures > 0))
