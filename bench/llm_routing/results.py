"""Summarize the requests of a run, and compare the routers over all runs."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

from bench.llm_routing.servers import FLEET_SIZE
from bench.llm_routing.workloads import HOT_PREFIX, WORKLOADS, Run
from bench.report import Report
from lab.llm.profile import PROFILE

TRIMTAB = "trimtab"
PREVIOUS = "previous"
"""The previous release of Trimtab."""
SERVE = "serve"
"""`trimtab serve`, which has no controller."""
MIN_SERVE_RATIO = 0.97
MIN_RATIO_TO_PREVIOUS = 0.97
MIN_RATIO_TO_BEST_PEER = 0.95
MIN_RATIO_TO_ONE_GATEWAY = 0.9
MIN_OVERALL_RATIO = {1: 1.1, 3: 1.25}
"""The target for the geometric mean of goodput, relative to the best peer's, by number of gateways."""
MAX_SERVER_SHARE = 2.0 / FLEET_SIZE
MIN_SERVER_SHARE = 0.5 / FLEET_SIZE
"""With a hot prefix, each server must get between half and twice its even share of the requests."""


class Setup(NamedTuple):
    """A router, and the number of its instances in front of one fleet."""

    router: str
    gateways: int


@dataclass
class Outcome:
    """What happened to one request. `at` is the time since the start of the run."""

    at: float
    input_tokens: int
    server: int | None = None
    cached_tokens: float = 0.0
    ttft_seconds: float = math.inf
    mean_itl_seconds: float = math.inf
    succeeded: bool = False

    @property
    def within_slo(self) -> bool:
        fast = self.ttft_seconds <= PROFILE.ttft_slo_seconds and self.mean_itl_seconds <= PROFILE.itl_slo_seconds
        return self.succeeded and fast


@dataclass(frozen=True)
class RunResult:
    """The figures of one run, after its warm-up. Only `failed` includes the warm-up."""

    workload: str
    goodput_rps: float
    slo_attainment: float
    hit_rate: float
    ttft_p50_seconds: float
    ttft_p90_seconds: float
    busiest_share: float
    idlest_share: float
    failed: int
    speedup: float


def summarize(run: Run, outcomes: Sequence[Outcome], speedup: float) -> RunResult:
    """Compute a run's figures. A failed request misses the SLO and has an infinite TTFT."""
    workload = run.workload
    measured = [outcome for outcome in outcomes if outcome.at >= workload.warm_up_seconds]
    good = sum(outcome.within_slo for outcome in measured)
    ttfts = sorted(outcome.ttft_seconds if outcome.succeeded else math.inf for outcome in measured)
    by_server = Counter(outcome.server for outcome in measured)
    shares = [by_server[server] / len(measured) for server in range(FLEET_SIZE)]
    return RunResult(
        workload=workload.name,
        goodput_rps=good / (workload.seconds - workload.warm_up_seconds),
        slo_attainment=good / len(measured),
        hit_rate=sum(o.cached_tokens for o in measured) / sum(o.input_tokens for o in measured),
        ttft_p50_seconds=ttfts[len(ttfts) // 2],
        ttft_p90_seconds=ttfts[len(ttfts) * 9 // 10],
        busiest_share=max(shares),
        idlest_share=min(shares),
        failed=sum(not outcome.succeeded for outcome in outcomes),
        speedup=speedup,
    )


class Comparison:
    """The results of all setups. Each figure is the mean over the seeds."""

    def __init__(self, results: Mapping[Setup, Sequence[RunResult]]) -> None:
        self._setups = list(results)
        self._runs: dict[tuple[Setup, str], list[RunResult]] = defaultdict(list)
        for setup, runs in results.items():
            for run in runs:
                self._runs[setup, run.workload].append(run)
        self._workloads = [name for name in WORKLOADS if (self._setups[0], name) in self._runs]

    def add_rows(self, report: Report) -> None:
        """Add a row for each workload and setup."""
        for workload in self._workloads:
            for setup in self._setups:
                runs = self._runs[setup, workload]
                goodputs = [run.goodput_rps for run in runs]
                report.row(
                    workload=workload,
                    router=setup.router,
                    gateways=setup.gateways,
                    goodput_rps=fmean(goodputs),
                    range=f"{min(goodputs):.2f}-{max(goodputs):.2f}",
                    in_slo_pct=100 * fmean(run.slo_attainment for run in runs),
                    hits_pct=100 * fmean(run.hit_rate for run in runs),
                    ttft_p50_s=fmean(run.ttft_p50_seconds for run in runs),
                    ttft_p90_s=fmean(run.ttft_p90_seconds for run in runs),
                    busiest_pct=100 * fmean(run.busiest_share for run in runs),
                    idlest_pct=100 * fmean(run.idlest_share for run in runs),
                    failed=sum(run.failed for run in runs),
                    speedup=fmean(run.speedup for run in runs),
                )

    def add_checks(self, report: Report) -> None:
        """Add each check for which the necessary setups and workloads were run."""
        for setup in self._setups:
            if setup.router != TRIMTAB:
                continue
            if setup.gateways == 1:
                self._check_against_best_peers(report, setup)
            else:
                self._check_against_one_gateway(report, setup)
            self._check_against_previous_release(report, setup)
            self._check_serve(report, setup)
            self._check_hot_prefix_balance(report, setup)
            self._check_geometric_mean(report, setup)

    def _goodput(self, setup: Setup, workload: str) -> float:
        return fmean(run.goodput_rps for run in self._runs[setup, workload])

    def _peers(self, gateways: int) -> list[Setup]:
        return [
            setup
            for setup in self._setups
            if setup.router not in (TRIMTAB, PREVIOUS, SERVE) and setup.gateways == gateways
        ]

    def _check_against_best_peers(self, report: Report, setup: Setup) -> None:
        if not (peers := self._peers(setup.gateways)):
            return
        for workload in self._workloads:
            best_goodput, best = max((self._goodput(peer, workload), peer) for peer in peers)
            name = f"{workload}: goodput / best peer's ({best.router})"
            _check_ratio(report, name, self._goodput(setup, workload), best_goodput, MIN_RATIO_TO_BEST_PEER)

    def _check_against_one_gateway(self, report: Report, setup: Setup) -> None:
        single = Setup(TRIMTAB, 1)
        if single not in self._setups:
            return
        for workload in self._workloads:
            name = f"{workload}: goodput with {setup.gateways} gateways / with one"
            baseline = self._goodput(single, workload)
            _check_ratio(report, name, self._goodput(setup, workload), baseline, MIN_RATIO_TO_ONE_GATEWAY)

    def _check_against_previous_release(self, report: Report, setup: Setup) -> None:
        previous = Setup(PREVIOUS, setup.gateways)
        for workload in self._workloads if previous in self._setups else ():
            name = f"{workload}, {setup.gateways} gateway(s): goodput / previous release's"
            baseline = self._goodput(previous, workload)
            _check_ratio(report, name, self._goodput(setup, workload), baseline, MIN_RATIO_TO_PREVIOUS)

    def _check_serve(self, report: Report, setup: Setup) -> None:
        serve = Setup(SERVE, setup.gateways)
        for workload in self._workloads if serve in self._setups else ():
            name = f"{workload}, {setup.gateways} gateway(s): goodput of serve / the full installation's"
            _check_ratio(report, name, self._goodput(serve, workload), self._goodput(setup, workload), MIN_SERVE_RATIO)

    def _check_hot_prefix_balance(self, report: Report, setup: Setup) -> None:
        if HOT_PREFIX not in self._workloads:
            return
        runs = self._runs[setup, HOT_PREFIX]
        busiest = max(run.busiest_share for run in runs)
        idlest = min(run.idlest_share for run in runs)
        name = f"{HOT_PREFIX}, {setup.gateways} gateway(s), worst seed"
        report.check(f"{name}: busiest server's share", busiest, f"<= {MAX_SERVER_SHARE}", busiest <= MAX_SERVER_SHARE)
        report.check(f"{name}: idlest server's share", idlest, f">= {MIN_SERVER_SHARE}", idlest >= MIN_SERVER_SHARE)

    def _check_geometric_mean(self, report: Report, setup: Setup) -> None:
        """Compare with the best single peer, leaving out the hot prefix, which is a stress test."""
        workloads = [name for name in WORKLOADS if name != HOT_PREFIX]
        peers = self._peers(setup.gateways)
        if not peers or setup.gateways not in MIN_OVERALL_RATIO or not set(workloads) <= set(self._workloads):
            return

        def geometric_mean(of: Setup) -> float:
            return math.prod(self._goodput(of, workload) for workload in workloads) ** (1 / len(workloads))

        best = max(peers, key=geometric_mean)
        name = f"{setup.gateways} gateway(s): geometric mean of goodput / best peer's ({best.router})"
        _check_ratio(report, name, geometric_mean(setup), geometric_mean(best), MIN_OVERALL_RATIO[setup.gateways])


def _check_ratio(report: Report, name: str, value: float, baseline: float, minimum: float) -> None:
    ratio = value / baseline if baseline else None
    report.check(name, ratio, f">= {minimum}", value > 0 and value >= minimum * baseline)
