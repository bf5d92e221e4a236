"""Measure goodput with mixed GPUs, beside a flooding tenant or a batch job, and with more agents than the caches hold.

The workloads agents, chats and system-prompts run only if they are named. They compare Trimtab's goodput under
admission control with the previous release's.

Runs are stored in the results folder, and are not repeated unless they were distorted. The tables cover all runs in it.
Routers may hold requests here, so the clock never stops, and the machine must be otherwise idle.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from threading import BrokenBarrierError

from bench.arguments import positive
from bench.llm_routing import runs
from bench.llm_routing.clocks import RealClock
from bench.llm_routing.results import RunResult
from bench.llm_routing.routers import ENVOY, PREVIOUS, SERVE, SMG, TRIMTAB, VLLM_ROUTER
from bench.llm_routing.runs import Conditions, Job, Store
from bench.llm_routing.setups import ADMISSION, DEFAULT, PEERS, Setup
from bench.llm_routing.workloads import WORKLOADS
from bench.report import Report
from lab.process import LabError

BARRIER_TIMEOUT_SECONDS = 300.0
MIN_ATTAINMENT_BESIDE_BACKGROUND = 0.9
MIN_RATIO_TO_FAST_HALF = 0.97
MIN_RATIO_TO_BEST_PEER = 0.97
FAST_HALF = "fast-half"
"""The fleet of `mixed-gpus` without its slow servers."""

COLUMNS: dict[str, Callable[[RunResult], float]] = {
    "in_slo_pct": lambda result: 100 * result.attainment,
    "refused_pct": lambda result: 100 * result.refused_share,
    "hits_pct": lambda result: 100 * result.hit_rate,
    "stalled_pct": lambda result: 100 * result.stalled_share,
    "longest_pause_s": lambda result: result.longest_pause_seconds,
    "background_rps": lambda result: result.background_rps,
    "later_turns_refused_pct": lambda result: 100 * result.later_turns_refused_share,
    "sessions_failed_pct": lambda result: 100 * result.failed_sessions / max(result.running_sessions, 1),
    "new_sessions_refused": lambda result: result.refused_sessions,
}


@dataclass(frozen=True)
class Scenario:
    """The setups that run under one workload.

    Args:
        peer_settings: the settings to try for each peer.
        own_setups: Trimtab's setups, besides those with admission control.
        columns: the figures to report, besides those that all scenarios have.
        speedup: lower at higher request rates, to keep the CPU mostly idle.
        jobs: the runs that two cores can carry side by side.
        min_ratio_to_previous: the target for Trimtab's goodput, relative to the previous release's.
    """

    peer_settings: Mapping[str, Sequence[str]]
    own_setups: Sequence[Setup]
    columns: Sequence[str] = ()
    speedup: float = 10.0
    jobs: int = 8
    min_ratio_to_previous: float = 0.95

    def setups(self) -> list[Setup]:
        """Return Trimtab's setups."""
        admitting = [Setup(router, instances, ADMISSION) for router in (TRIMTAB, SERVE) for instances in (1, 3)]
        return [*admitting, *self.own_setups]


def _beside_background(smg_settings: Sequence[str]) -> Scenario:
    settings = {
        VLLM_ROUTER: ("cache_aware", "sticky_least_loaded"),
        SMG: ("cache_aware", *smg_settings),
        ENVOY: (DEFAULT,),
    }
    return Scenario(settings, [], ["background_rps"], speedup=5.0)


_LEAST_LOADED = {
    VLLM_ROUTER: ("cache_aware", "cache_aware+balanced", "power_of_two"),
    SMG: ("cache_aware", "cache_aware+balanced", "least_load", "power_of_two"),
    ENVOY: (DEFAULT,),
}
_LIMITING = {
    VLLM_ROUTER: ("cache_aware", "sticky_least_loaded", "program_scheduling"),
    SMG: ("cache_aware+sticky", "cache_aware+shed", "limit=32", "limit=48", "limit=64"),
}
_CACHE_BOUND = Scenario(_LEAST_LOADED, [Setup(SERVE)], ["stalled_pct", "longest_pause_s"], speedup=3.0, jobs=6)
SCENARIOS = {
    "mixed-gpus": Scenario(_LEAST_LOADED, [Setup(TRIMTAB)], jobs=10),
    FAST_HALF: Scenario({}, [Setup(TRIMTAB)], jobs=9),
    "flood": _beside_background(["limit=96", "tenant_class=8", "tenant_class=16", "tenant_class=32"]),
    "batch": _beside_background(["priority=8", "priority=16", "priority=32"]),
    "overload": Scenario(
        _LIMITING,
        [Setup(PREVIOUS, 1, ADMISSION)],
        ["later_turns_refused_pct", "sessions_failed_pct", "new_sessions_refused"],
        speedup=5.0,
        min_ratio_to_previous=1.4,
    ),
    "reasoning": _CACHE_BOUND,
    "burst": _CACHE_BOUND,
    "direct": _CACHE_BOUND,
    "agents": Scenario({}, [Setup(PREVIOUS, 1, ADMISSION)], speedup=5.0),
    "chats": Scenario({}, [Setup(PREVIOUS, 1, ADMISSION)]),
    "system-prompts": Scenario({}, [Setup(PREVIOUS, 1, ADMISSION)], speedup=3.0, jobs=6),
}
DEFAULT_WORKLOADS = ("mixed-gpus", FAST_HALF, "flood", "batch", "overload")


@dataclass(frozen=True)
class Trial:
    """The stored runs of one workload at one load."""

    workload: str
    load: float
    seeds: Sequence[int]
    store: Store

    def jobs(self, setup: Setup) -> list[Job]:
        """Return a setup's run for each seed."""
        return [Job(self.workload, setup, self.load, seed) for seed in self.seeds]

    def results(self, setup: Setup) -> list[RunResult]:
        """Return the results that are stored for a setup."""
        return [result for job in self.jobs(setup) if (result := self.store.read(job))]

    def tuning_jobs(self, peer: str) -> list[Job]:
        """Return the first seed's run for each setting of a peer."""
        settings = SCENARIOS[self.workload].peer_settings.get(peer, ())
        return [self.jobs(Setup(peer, 1, setting))[0] for setting in settings]

    def tuning_results(self, peer: str) -> dict[Setup, RunResult]:
        """Return the results that are stored for those runs."""
        return {job.setup: result for job in self.tuning_jobs(peer) if (result := self.store.read(job))}

    def best_peer_setups(self) -> Iterator[Setup]:
        """Yield each peer's setting with the highest goodput. The background's throughput decides a near tie."""
        for results in filter(None, map(self.tuning_results, PEERS)):
            least_goodput = 0.99 * max(result.goodput_rps for result in results.values())
            best = [setup for setup, result in results.items() if result.goodput_rps >= least_goodput]
            yield max(best, key=lambda setup: (results[setup].background_rps, results[setup].goodput_rps))

    def goodput(self, setup: Setup) -> float | None:
        """Return a setup's mean goodput, or None if it has no runs."""
        results = self.results(setup)
        return fmean(result.goodput_rps for result in results) if results else None


def measure_in_waves(jobs: Sequence[Job], conditions: Conditions, width: int) -> None:
    """Measure the runs that are missing or distorted. Those of a wave begin together, as a start would distort them."""
    missing = [job for job in jobs if (result := conditions.store.read(job)) is None or result.is_distorted]
    wave_count = math.ceil(len(missing) / width)
    for wave in (missing[first::wave_count] for first in range(wave_count)):
        with runs.PROCESSES.Manager() as manager, runs.start_workers(len(wave)) as workers:
            barrier = manager.Barrier(len(wave), timeout=BARRIER_TIMEOUT_SECONDS)
            futures = [workers.submit(runs.measure, job, conditions, barrier) for job in wave]
            errors = [error for future in futures if (error := future.exception())]
        if errors:
            causes = (error for error in errors if not isinstance(error, BrokenBarrierError))
            raise next(causes, LabError(f"the routers did not start within {BARRIER_TIMEOUT_SECONDS:g} s"))


def measure_trial(trial: Trial, options: argparse.Namespace, conditions: Conditions) -> None:
    """Try the peers' settings with the first seed, and then run the best of them and Trimtab with all seeds."""
    scenario = SCENARIOS[trial.workload]
    conditions = conditions._replace(speedup=options.speedup or scenario.speedup)
    width = options.jobs or scenario.jobs
    tuning_jobs = [job for peer in options.routers for job in trial.tuning_jobs(peer)]
    measure_in_waves(tuning_jobs, conditions, width)
    default_instances = (1, 3) if scenario.peer_settings else (1,)
    own = [setup for setup in scenario.setups() if setup.instances in (options.instances or default_instances)]
    setups = [setup for setup in (*own, *trial.best_peer_setups()) if setup.router in options.routers]
    jobs = [job for setup in setups for job in trial.jobs(setup) if job not in tuning_jobs]
    measure_in_waves(jobs, conditions, width)


def report_trial(trial: Trial) -> int:
    """Print a workload's table, its checks and the settings tried. Return 1 if a check failed."""
    scenario = SCENARIOS[trial.workload]
    report = Report(f"{trial.workload} at a load of {trial.load:g}: the means of the seeds")
    peers = list(trial.best_peer_setups())
    distorted = 0
    for setup in (*scenario.setups(), *peers):
        if not (results := trial.results(setup)):
            continue
        goodputs = [result.goodput_rps for result in results]
        columns = ("in_slo_pct", "refused_pct", "hits_pct", *scenario.columns)
        report.row(
            **setup._asdict(),
            goodput_rps=fmean(goodputs),
            range=f"{min(goodputs):.2f} to {max(goodputs):.2f}",
            **{name: fmean(map(COLUMNS[name], results)) for name in columns},
            seeds=len(results),
            failed=sum(result.failed for result in results),
            lag_p99_s=max(result.lag_p99_seconds for result in results),
        )
        distorted += sum(result.is_distorted for result in results)
        if setup.router in (TRIMTAB, SERVE):
            add_checks(report, trial, setup, peers)
    if not report.rows:
        return 0
    report.check("distorted runs (repeat the command, with fewer --jobs)", distorted, "0", not distorted)
    status = report.finish()
    for peer in (VLLM_ROUTER, SMG):
        if tried := [describe_setting(*pair) for pair in trial.tuning_results(peer).items()]:
            print(f"{peer} settings tried, with goodput: {', '.join(tried)}")
    return status


def describe_setting(setup: Setup, result: RunResult) -> str:
    """Describe the run in which a setting was tried."""
    background = f" (background {result.background_rps:.2f})" if result.background_rps else ""
    return f"{setup.setting} {result.goodput_rps:.2f}{background}{' (distorted)' if result.is_distorted else ''}"


def add_checks(report: Report, trial: Trial, setup: Setup, peers: Sequence[Setup]) -> None:
    """Check one of Trimtab's setups against its targets, as far as the necessary runs are stored."""
    name = f"{setup.router} x {setup.instances}, {setup.setting}"
    results = trial.results(setup)
    baselines = [("the best peer's", max(map(trial.goodput, peers), default=None), MIN_RATIO_TO_BEST_PEER)]
    if trial.workload == "mixed-gpus":
        fast_half = Trial(FAST_HALF, trial.load, trial.seeds, trial.store)
        baselines.append(("that of the fast servers alone", fast_half.goodput(setup), MIN_RATIO_TO_FAST_HALF))
    previous = trial.goodput(Setup(PREVIOUS, 1, ADMISSION))
    baselines.append(("the previous release's", previous, SCENARIOS[trial.workload].min_ratio_to_previous))
    if WORKLOADS[trial.workload].has_agents:
        failed_sessions = sum(result.failed_sessions for result in results)
        report.check(f"{name}: running sessions that failed", failed_sessions, "0", not failed_sessions)
    if WORKLOADS[trial.workload].background:
        attainment = fmean(result.attainment for result in results)
        minimum = MIN_ATTAINMENT_BESIDE_BACKGROUND
        report.check(f"{name}: share within the SLO", attainment, f">= {minimum}", attainment >= minimum)
    for baseline_name, baseline, minimum in baselines:
        if baseline:
            ratio = trial.goodput(setup) / baseline
            report.check(f"{name}: goodput / {baseline_name}", ratio, f">= {minimum}", ratio >= minimum)
    failed = sum(result.failed for result in results)
    report.check(f"{name}: requests neither answered nor refused", failed, "0", not failed)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench contention", description=__doc__)
    parser.add_argument("--workloads", nargs="+", choices=SCENARIOS, default=DEFAULT_WORKLOADS)
    parser.add_argument(
        "--load-factor", type=positive(float), default=1.0, metavar="X", help="scales each workload's load"
    )
    runs.add_arguments(parser, routers=(TRIMTAB, PREVIOUS, *PEERS), jobs=None, speedup=None)
    options = parser.parse_args(argv)
    conditions = runs.prepare(options, options.workloads, RealClock)
    trials = [
        Trial(workload, WORKLOADS[workload].scaled_load(options.load_factor), options.seeds, conditions.store)
        for workload in options.workloads
    ]
    for trial in trials:
        measure_trial(trial, options, conditions)
    if not any(conditions.store.folder.glob("*.json")):
        print(f"{options.results} has no runs", file=sys.stderr)
        return 1
    return max([report_trial(trial) for trial in trials])
