"""Compare Trimtab's shipped policies with the best KEDA or CPU target, chosen in hindsight.

The SLO comes first: at most 5 % of the requests may miss it. Cost is compared only with targets that also meet it.
The first hour of a run is not measured. A trace provides only the shape of the load: it is scaled so that its mean
keeps seven replicas just within the SLO. Isolated surges, which no autoscaler can foresee, are reported separately.

Without --traces, each shape of `synthetic.py` runs in several variants, on the fleets of `profiles.py` in turn. The
starts of `first_day.py` are measured from their first minute.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Collection, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import cycle, product
from statistics import median

from bench.arguments import positive
from bench.report import Report
from bench.scaling import first_day, synthetic
from bench.scaling.cases import ALLOWED_VIOLATION_RATIO, Case, load_trace
from bench.scaling.profiles import PROFILES
from bench.scaling.scalers import DesiredReplicas, Keda, Trimtab, TrimtabOverKeda
from bench.scaling.service import SYNC_SECONDS, Outcome
from bench.scaling.traces import Trace

SCALERS = {
    "baseline": "the best KEDA or CPU target",
    "steered": "KEDA with an untuned target, alone and steered by Trimtab",
    "desired": "KEDA on trimtab_desired_replicas",
}
INCIDENTS = {
    "outage": "Prometheus stops for five minutes",
    "rollout": "all replicas are replaced one by one",
    "prompts": "prompts are 2.5 times as long for ten minutes",
}
UNTUNED_TARGET = 16
MIN_SHARE_WITHIN_SLO = 0.9
MAX_MEDIAN_COST_RATIO = 0.9
MAX_MINUTES_AFTER_SURGE = 60


@dataclass
class CaseResult:
    """The outcomes of one case. Those that were not run are None, as is a baseline if no target meets the SLO."""

    trace: Trace
    fleet: str
    trimtab: Outcome
    baseline_name: str = ""
    baseline: Outcome | None = None
    untuned: Outcome | None = None
    steered: Outcome | None = None
    desired: Outcome | None = None

    @property
    def is_foreseeable(self) -> bool:
        """Whether the trace's history says anything about its next peak."""
        return not any(self.trace.name.startswith(f"synthetic-{shape}") for shape in synthetic.UNFORESEEABLE)

    @property
    def cost_ratio(self) -> float | None:
        """Trimtab's replica-hours relative to the baseline's."""
        return None if self.baseline is None else self.trimtab.hours / self.baseline.hours


def run_case(case: Case, scalers: Collection[str]) -> CaseResult:
    """Simulate Trimtab and the other selected scalers. Web servers have no KEDA setups."""
    profile, scrape_seconds = case.profile, case.scrape_seconds
    result = CaseResult(case.shape, case.fleet, case.run(Trimtab(profile, scrape_seconds)))
    if "baseline" in scalers and (best := case.best_baseline()):
        result.baseline_name, result.baseline = best
    if "steered" in scalers and not profile.cpu_cores:
        result.untuned = case.run(Keda("running", UNTUNED_TARGET), is_tuned_hpa=True)
        result.steered = case.run(TrimtabOverKeda(profile, scrape_seconds, UNTUNED_TARGET), is_tuned_hpa=True)
    if "desired" in scalers and not profile.cpu_cores:
        result.desired = case.run(DesiredReplicas(profile, scrape_seconds), is_tuned_hpa=True)
    return result


def meets_slo(outcome: Outcome) -> bool:
    """Return whether few enough requests missed the SLO."""
    return outcome.violation_ratio <= ALLOWED_VIOLATION_RATIO


def minutes_large_after_surge(trace: Trace, outcome: Outcome) -> float:
    """Return how long after the end of a single surge the fleet was over a quarter larger than before it."""
    during = [at for at, rate in zip(trace.at, trace.rate, strict=True) if rate > trace.rate[0]]
    first_sync, last_sync = (int(at / SYNC_SECONDS) for at in (during[0], during[-1]))
    usual = max(outcome.replicas[first_sync // 2 : first_sync])
    return sum(replicas > 1.25 * usual for replicas in outcome.replicas[last_sync:]) * SYNC_SECONDS / 60.0


def add_row(report: Report, result: CaseResult) -> None:
    """Add one case to the report. Each outcome is the share of requests over the SLO, replica-hours and starts."""
    columns = {name: getattr(result, name) for name in ("trimtab", "baseline", "untuned", "steered", "desired")}
    cells = {
        name: f"{100 * outcome.violation_ratio:.1f} %, {outcome.hours:.1f} h, {outcome.starts}"
        for name, outcome in columns.items()
        if outcome is not None
    }
    if result.trace.name in first_day.STARTS:
        cells["peak"] = str(max(result.trimtab.replicas))
    if result.cost_ratio is not None:
        cells |= {"target": result.baseline_name, "cost_ratio": f"{result.cost_ratio:.2f}"}
    report.row(trace=result.trace.name, fleet=result.fleet, **cells)


def add_checks(report: Report, results: Sequence[CaseResult]) -> None:
    """Check the SLO first and the cost second."""
    foreseeable = [result for result in results if result.is_foreseeable]
    for name in ("trimtab", "steered", "desired"):
        if outcomes := [outcome for result in foreseeable if (outcome := getattr(result, name))]:
            share = sum(map(meets_slo, outcomes)) / len(outcomes)
            label = f"{name}: share of {len(outcomes)} cases within the SLO"
            report.check(label, share, f">= {MIN_SHARE_WITHIN_SLO}", share >= MIN_SHARE_WITHIN_SLO)
    if pairs := [(r.untuned, r.steered) for r in results if r.untuned and r.steered and meets_slo(r.untuned)]:
        broken = sum(not meets_slo(steered) for _, steered in pairs)
        report.check(f"of {len(pairs)} KEDA runs within the SLO, those that steering breaks", broken, "0", not broken)
    if surges := [result for result in results if result.trace.name.startswith("synthetic-surge")]:
        minutes = max(minutes_large_after_surge(result.trace, result.trimtab) for result in surges)
        label = "minutes for which one surge keeps the fleet large, worst"
        report.check(label, minutes, f"<= {MAX_MINUTES_AFTER_SURGE}", minutes <= MAX_MINUTES_AFTER_SURGE)
    if ratios := [result.cost_ratio for result in foreseeable if result.cost_ratio is not None]:
        label = f"replica-hours / those of the cheapest target within the SLO, median of {len(ratios)}"
        report.check(label, median(ratios), f"<= {MAX_MEDIAN_COST_RATIO}", median(ratios) <= MAX_MEDIAN_COST_RATIO)


def add_first_day_checks(report: Report, results: Sequence[CaseResult]) -> None:
    """Check that a fleet that suffices for its later load is not multiplied."""
    sufficient = [r for r in results if first_day.STARTS[r.trace.name].later_load == first_day.SUFFICIENT_LOAD]
    if ratios := [first_day.ratios_to_fleet(result.trace.name, result.trimtab) for result in sufficient]:
        peak, hours = map(max, zip(*ratios, strict=True))
        for name, value, limit in (
            ("peak", peak, first_day.MAX_PEAK_RATIO),
            ("hours", hours, first_day.MAX_HOURS_RATIO),
        ):
            report.check(f"after a quiet start: {name} / the fleet's, worst", value, f"<= {limit}", value <= limit)


def read_traces(names: Sequence[str], hours: float) -> list[Trace]:
    """Generate or read the named traces, and exit if one does not exist."""
    traces = [load_trace(name, hours) for name in names]
    if missing := [name for name, trace in zip(names, traces, strict=True) if trace is None]:
        sys.exit(f"no such file or shape: {', '.join(missing)}; the shapes are {', '.join(synthetic.SHAPES)}")
    return [trace for trace in traces if trace is not None]


def parse_arguments(argv: list[str]) -> argparse.Namespace:
    """Parse the flags."""

    def describe(choices: dict[str, str]) -> str:
        return "; ".join(f"{name}: {meaning}" for name, meaning in choices.items())

    parser = argparse.ArgumentParser("python -m bench scaling", description=__doc__)
    add = parser.add_argument
    add("--traces", nargs="*", metavar="TRACE", help="files or synthetic:NAME[:VARIANT]; with none, only the first day")
    add("--fleets", nargs="+", choices=PROFILES, help="default: all, which the default traces take in turn")
    add("--variants", nargs="+", type=int, default=(21, 22), metavar="N", help="of the default traces; default: 21 22")
    add("--starts", nargs="*", choices=first_day.STARTS, help="default: all but quiet-day, or none if traces are named")
    add("--hours", type=positive(float), default=2.5, help="a shorter file is played back and forth; default: 2.5")
    add("--seeds", nargs="+", type=int, default=(1,), metavar="N", help="of the arrivals; default: 1")
    add("--scalers", nargs="*", choices=SCALERS, default=("baseline",), help=f"beside Trimtab. {describe(SCALERS)}")
    add("--scrape-seconds", type=positive(float), default=15.0, metavar="S", help="default: 15")
    add("--incident", choices=INCIDENTS, help=f"after 90 minutes. {describe(INCIDENTS)}")
    return parser.parse_args(argv)


def main(argv: list[str]) -> int:
    """Run every case, print the comparison, and return the exit code."""
    options = parse_arguments(argv)
    shapes = [f"{synthetic.PREFIX}{shape}:{variant}" for variant in options.variants for shape in synthetic.SHAPES]
    traces = read_traces(shapes if options.traces is None else options.traces, options.hours)
    fleets = options.fleets or list(PROFILES)
    pairs = product(traces, fleets) if options.traces or options.fleets else zip(traces, cycle(fleets))
    scrape_seconds = options.scrape_seconds
    cases = [
        Case(trace, fleet, seed, scrape_seconds, during=options.incident)
        for (trace, fleet), seed in product(pairs, options.seeds)
    ]
    trace_count = len(cases)
    default_starts = () if options.traces else first_day.DEFAULT_STARTS
    first_days = product(default_starts if options.starts is None else options.starts, fleets, options.seeds)
    cases += [first_day.make_case(start, fleet, seed, scrape_seconds) for start, fleet, seed in first_days]
    with ProcessPoolExecutor() as pool:
        results = list(pool.map(partial(run_case, scalers=options.scalers), cases))
    later, first = results[:trace_count], results[trace_count:]
    report = Report("scaling: requests over the SLO, replica-hours, and replica starts")
    for result in (*sorted(later, key=lambda result: (not result.is_foreseeable, result.trace.name)), *first):
        add_row(report, result)
    add_checks(report, later)
    add_first_day_checks(report, first)
    return report.finish()
