"""Score the requests of a run, and check admission control against its targets."""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

from bench.llm_routing.admission.setups import ADMISSION, DEFAULT_SPEC, Setup
from bench.llm_routing.results import MIN_SERVE_RATIO, PREVIOUS, SERVE, TRIMTAB, Outcome
from bench.llm_routing.workloads import Workload
from bench.report import Report
from lab.llm.profile import PROFILE

CHECKED_OVERLOAD = 1.5
MIN_OVERLOAD_ATTAINMENT = 0.45
MIN_RATIO_BELOW_CAPACITY = 0.97
MIN_RATIO_TO_PREVIOUS = 0.95
MIN_RATIO_TO_PREVIOUS_IN_HEAVY_OVERLOAD = 0.9
"""Above `CHECKED_OVERLOAD`, the requests that a window admits before it closes weigh more."""
MAX_MEDIAN_LAG_SECONDS = 0.05
"""About two engine steps. More would noticeably idle a server that is sent one prompt at a time."""
MAX_P99_LAG_SECONDS = 0.1 * PROFILE.ttft_slo_seconds


@dataclass
class TurnOutcome(Outcome):
    """What happened to one request and its retries. `at` and `ttft_seconds` count from the first attempt."""

    attempts: int = 0
    refusals: int = 0
    failures: int = 0
    wait_seconds: float | None = None
    """The time until the request reached a server."""

    @property
    def within_slo(self) -> bool:
        """A request that was refused or failed is a violation, even if a retry succeeded in time."""
        return super().within_slo and self.attempts == 1


@dataclass(frozen=True)
class RunResult:
    """The figures of one run after its warm-up, in simulated time. Only `failed` includes the warm-up."""

    goodput_rps: float
    attainment: float
    attainment_per_attempt: float
    refused_share: float
    slow_ttft_share: float
    slow_itl_share: float
    hit_rate: float
    wait_p90_seconds: float
    peak_in_flight: int
    failed: int
    lag_p50_seconds: float
    lag_p99_seconds: float

    @property
    def is_distorted(self) -> bool:
        """Whether the machine was too slow for the speedup."""
        return self.lag_p50_seconds > MAX_MEDIAN_LAG_SECONDS or self.lag_p99_seconds > MAX_P99_LAG_SECONDS


class Case(NamedTuple):
    """One row of the report. `load` is a multiple of the workload's capacity."""

    workload: str
    load: float
    setup: Setup


def summarize(
    workload: Workload, outcomes: Sequence[TurnOutcome], lags: Sequence[float], peak_in_flight: int
) -> RunResult:
    """Compute a run's figures. Raise `ValueError` if it has no request to measure."""
    measured = [outcome for outcome in outcomes if outcome.at >= workload.warm_up_seconds]
    if not measured:
        raise ValueError(f"{workload.name}: no request began after the warm-up; use a longer run or a lower load")
    served = [outcome for outcome in measured if outcome.succeeded]
    served_at_once = [outcome for outcome in served if outcome.attempts == 1]
    good = sum(outcome.within_slo for outcome in measured)
    return RunResult(
        goodput_rps=good / (workload.seconds - workload.warm_up_seconds),
        attainment=good / len(measured),
        attainment_per_attempt=good / sum(outcome.attempts for outcome in measured),
        refused_share=sum(outcome.refusals > 0 for outcome in measured) / len(measured),
        slow_ttft_share=sum(o.ttft_seconds > PROFILE.ttft_slo_seconds for o in served_at_once) / len(measured),
        slow_itl_share=sum(o.mean_itl_seconds > PROFILE.itl_slo_seconds for o in served_at_once) / len(measured),
        hit_rate=sum(o.cached_tokens for o in served) / max(sum(o.input_tokens for o in served), 1),
        wait_p90_seconds=_quantile((o.wait_seconds for o in served_at_once if o.wait_seconds is not None), 0.9),
        peak_in_flight=peak_in_flight,
        failed=sum(outcome.failures for outcome in outcomes),
        lag_p50_seconds=_quantile(lags, 0.5),
        lag_p99_seconds=_quantile(lags, 0.99),
    )


def _quantile(values: Iterable[float], share: float) -> float:
    ordered = sorted(values)
    return ordered[int(share * len(ordered))] if ordered else math.inf


class Comparison:
    """The results of all cases. Figures are means over the seeds, except that lags and peaks are maxima."""

    def __init__(self, results: Iterable[tuple[Case, RunResult]]) -> None:
        self._runs: dict[Case, list[RunResult]] = defaultdict(list)
        for case, result in sorted(results, key=lambda pair: (pair[0].load, pair[0].workload)):
            self._runs[case].append(result)

    def add_rows(self, report: Report) -> None:
        """Add a row for each case."""
        for case, runs in self._runs.items():
            report.row(
                workload=case.workload,
                load=case.load,
                router=case.setup.name,
                gateways=case.setup.gateways,
                goodput_rps=self._goodput(case),
                in_slo_pct=100 * self._attainment(case),
                of_attempts_pct=100 * fmean(run.attainment_per_attempt for run in runs),
                refused_pct=100 * fmean(run.refused_share for run in runs),
                slow_ttft_pct=100 * fmean(run.slow_ttft_share for run in runs),
                slow_itl_pct=100 * fmean(run.slow_itl_share for run in runs),
                hits_pct=100 * fmean(run.hit_rate for run in runs),
                wait_p90_s=fmean(run.wait_p90_seconds for run in runs),
                peak_in_flight=max(run.peak_in_flight for run in runs),
                failed=sum(run.failed for run in runs),
                lag_p50_s=max(run.lag_p50_seconds for run in runs),
                lag_p99_s=max(run.lag_p99_seconds for run in runs),
                clock="DISTORTED" if any(run.is_distorted for run in runs) else "ok",
            )

    def add_checks(self, report: Report) -> None:
        """Add each check for which the necessary cases were run."""
        for case in self._runs:
            name = f"{case.workload} at {case.load} x capacity, {case.setup.name} x {case.setup.gateways}"
            if case.setup.router == SERVE:
                self._check_against_full_installation(report, name, case)
                self._check_against_best_peer(report, name, case)
            if case.setup.router != ADMISSION:
                continue
            if case.load > 1:
                self._check_overload(report, name, case)
                self._check_against_previous_release(report, name, case)
                self._check_against_best_peer(report, name, case)
            elif (baseline := self._without_admission(case)) is not None:
                name += ": goodput / without admission"
                _check_ratio(report, name, self._goodput(case), self._goodput(baseline), MIN_RATIO_BELOW_CAPACITY)
        runs = [run for runs in self._runs.values() for run in runs]
        distorted = sum(run.is_distorted for run in runs)
        report.check("runs for which the machine was too slow (lower BENCH_PACE)", distorted, "0", not distorted)
        failed = sum(run.failed for case, runs in self._runs.items() if not case.setup.is_peer for run in runs)
        report.check("requests that Trimtab neither answered nor refused", failed, "0", not failed)

    def _goodput(self, case: Case) -> float:
        return fmean(run.goodput_rps for run in self._runs[case])

    def _attainment(self, case: Case) -> float:
        return fmean(run.attainment for run in self._runs[case])

    def _without_admission(self, case: Case) -> Case | None:
        baseline = case._replace(setup=Setup(TRIMTAB, case.setup.gateways))
        return baseline if baseline in self._runs else None

    def _check_overload(self, report: Report, name: str, case: Case) -> None:
        attainment = self._attainment(case)
        name += ": share within the SLO"
        if case.load <= CHECKED_OVERLOAD:
            report.check(name, attainment, f">= {MIN_OVERLOAD_ATTAINMENT}", attainment >= MIN_OVERLOAD_ATTAINMENT)
        if (baseline := self._without_admission(case)) is not None:
            minimum = self._attainment(baseline)
            report.check(name, attainment, f">= {minimum:.3g}, as without admission", attainment >= minimum)

    def _check_against_previous_release(self, report: Report, name: str, case: Case) -> None:
        minimum = MIN_RATIO_TO_PREVIOUS if case.load <= CHECKED_OVERLOAD else MIN_RATIO_TO_PREVIOUS_IN_HEAVY_OVERLOAD
        for other in self._runs:
            is_previous = (other.setup.router, other.setup.gateways) == (PREVIOUS, case.setup.gateways)
            if is_previous and other._replace(setup=case.setup) == case:
                text = f"{name}: goodput / previous release's"
                _check_ratio(report, text, self._goodput(case), self._goodput(other), minimum)

    def _check_against_full_installation(self, report: Report, name: str, case: Case) -> None:
        full = case._replace(setup=Setup(ADMISSION, case.setup.gateways, spec_json=json.dumps(DEFAULT_SPEC)))
        if full in self._runs:
            name += ": goodput / the full installation's"
            _check_ratio(report, name, self._goodput(case), self._goodput(full), MIN_SERVE_RATIO)

    def _check_against_best_peer(self, report: Report, name: str, case: Case) -> None:
        peers = [other for other in self._runs if other.setup.is_peer and other._replace(setup=case.setup) == case]
        if peers:
            best = max(peers, key=self._goodput)
            name += f": goodput / best peer's ({best.setup.name})"
            _check_ratio(report, name, self._goodput(case), self._goodput(best), 1.0)


def _check_ratio(report: Report, name: str, value: float, baseline: float, minimum: float) -> None:
    ratio = value / baseline if baseline else None
    report.check(name, ratio, f">= {minimum}", value > 0 and value >= minimum * baseline)
