"""`make bench-scaling TRACE=path[,path]`: compare Trimtab's shipped policies with the HPA, KEDA and an oracle.

Each trace runs on the eight fleets of `profiles.py`. A trace provides only the shape of the load: it is scaled so that
its mean keeps seven replicas just within the SLO. `synthetic:NAME[:SEED]` generates a trace, where NAME is waves,
event, steps, noise or hump.

KEDA scales on running requests, with ten targets from a sixth of a replica's in-flight count at the SLO to slightly
above it. The baseline is chosen in hindsight: the cheapest target with no more SLO violations than Trimtab.

Environment variables:
    BENCH_HOURS (1): truncates long traces.
    BENCH_SEEDS (1): number of arrival sequences to draw from each trace.
    BENCH_FLEETS (all): comma-separated fleets to run.
    BENCH_SCRAPE (15): scrape interval in seconds.
    BENCH_DURING: an incident. After half an hour, `outage` stops Prometheus for five minutes, and `rollout` replaces
        all replicas one by one. `prompts` makes prompts 2.5 times as long from minute 15 to 25.
    BENCH_PAST: hours of history. Measures only the cost of the first hour after a warm start (`bench/replay`).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.replay import warm_start
from bench.report import Report
from bench.scaling import synthetic
from bench.scaling.frontier import cheapest_within
from bench.scaling.profiles import PROFILES
from bench.scaling.scalers import Hpa, Keda, Oracle, Trimtab, TrimtabOverKeda
from bench.scaling.service import Outcome, Scaler, simulate_scaling
from bench.scaling.traces import Trace, read_trace
from trimtab_controller.hpa_model.sync import Controller

MEAN_LOAD_REPLICAS = 7.0
"""The mean load of every trace, in replicas that are just within the SLO."""
TARGET_FRACTIONS = tuple(0.16 * 1.25**n for n in range(10))
"""KEDA's candidate targets, as fractions of a replica's in-flight count at its knee."""
TUNED_HPA = Controller(tolerance=0.05)
"""The baselines' HPA controller: the default behaviour, with a lower tolerance."""
PROCESSES = 2
INCIDENT_AT = 1800.0
"""Start of the outage or rollout, in seconds."""
OURS = "Trimtab"
UNTUNED = "KEDA running 16"
STEERED = "KEDA running 16, steered by Trimtab"
MAX_MEDIAN_COST_RATIO = 1.05
MAX_COST_RATIO = 1.15
MAX_OVERSHOOT = 1.3
BASELINE_VIOLATION_RATIO = 0.02
MAX_VIOLATION_RATIO = 0.05
"""Trimtab must stay within this wherever the best baseline stays within `BASELINE_VIOLATION_RATIO`."""


class CaseResult(NamedTuple):
    """Trimtab's result for one trace, fleet and seed.

    `hours` is its replica-hours relative to the best baseline's. That and `baseline_violation_ratio` are None if every
    baseline violates the SLO more often than Trimtab.
    """

    hours: float | None
    violation_ratio: float
    baseline_violation_ratio: float | None
    overshoot: float


def scaler_factories(fleet: str, trace: Trace, scrape: float) -> dict[str, Callable[[], Scaler]]:
    """Return a factory for each scaler to compare, by name."""
    profile = PROFILES[fleet]
    factories: dict[str, Callable[[], Scaler]] = {
        OURS: partial(Trimtab, profile, scrape),
        "HPA CPU 70 %": partial(Hpa, profile, 70),
    }
    if profile.cpu_cores:
        factories |= {f"HPA CPU {percent} %": partial(Hpa, profile, percent) for percent in range(30, 91, 10)}
    else:
        factories |= {
            f"KEDA running {fraction:.0%}": partial(Keda, "running", fraction * profile.knee.in_flight)
            for fraction in TARGET_FRACTIONS
        }
        factories["KEDA waiting 5"] = partial(Keda, "waiting", 5.0)
        factories |= {UNTUNED: partial(Keda, "running", 16.0), STEERED: partial(TrimtabOverKeda, profile, scrape, 16)}
    return factories | {"oracle": partial(Oracle, trace, 0.9 * profile.knee.rps)}


def run_scaler(
    trace: Trace,
    fleet: str,
    name: str,
    seed: int,
    scrape_seconds: float,
    *,
    first: int | None = None,
    during: str | None = None,
) -> Outcome:
    """Simulate one scaler on one fleet. `first` is the initial replica count, by default enough for 70 % load."""
    profile = PROFILES[fleet]
    shaped = trace.scaled_to_mean(MEAN_LOAD_REPLICAS * profile.knee.rps)
    first = first or max(1, round(shaped(0.0) / profile.knee.rps / 0.7))
    controller = None if name in {OURS, "oracle"} else TUNED_HPA
    scaler = scaler_factories(fleet, shaped, scrape_seconds)[name]()
    during = during or os.environ.get("BENCH_DURING")
    profile = replace(profile, long_prompt_interval=(900.0, 1500.0)) if during == "prompts" else profile
    outage = (lambda at: INCIDENT_AT <= at < INCIDENT_AT + 300.0) if during == "outage" else None
    rollout_at = INCIDENT_AT if during == "rollout" else inf
    return simulate_scaling(
        shaped,
        profile,
        scaler,
        initial_replicas=first,
        seed=seed,
        scrape_seconds=scrape_seconds,
        controller=controller,
        down=outage,
        rollout_at=rollout_at,
    )


def report_case(report: Report, trace: Trace, fleet: str, seed: int, outcomes: Mapping[str, Outcome]) -> CaseResult:
    """Add the rows of one case to the report, and compare Trimtab with the best baseline."""
    ours = outcomes[OURS]
    tuned = {
        name: o for name, o in outcomes.items() if name not in {OURS, "oracle", "KEDA waiting 5", UNTUNED, STEERED}
    }
    best = cheapest_within(tuned, ours.violation_ratio)
    shaped = trace.scaled_to_mean(MEAN_LOAD_REPLICAS * PROFILES[fleet].knee.rps)
    for name in (OURS, best, "HPA CPU 70 %", "KEDA waiting 5", UNTUNED, STEERED, "oracle"):
        if name is not None and name in outcomes:
            o = outcomes[name]
            report.row(
                scaler=name,
                trace=trace.name,
                fleet=fleet,
                seed=seed,
                hours=round(o.hours, 1),
                over_slo_percent=round(100.0 * o.violation_ratio, 1),
                most_replicas=max(o.replicas),
                over_need=round(o.overshoot(shaped, PROFILES[fleet]), 2),
            )
    overshoot = ours.overshoot(shaped, PROFILES[fleet])
    if best is None:
        return CaseResult(None, ours.violation_ratio, None, overshoot)
    baseline = outcomes[best]
    return CaseResult(ours.hours / baseline.hours, ours.violation_ratio, baseline.violation_ratio, overshoot)


def check_targets(report: Report, cases: Sequence[CaseResult]) -> None:
    """Check cost, SLO violations and overshoot across all cases."""
    hours = [case.hours for case in cases if case.hours is not None] or [1.0]
    label = "replica-hours of Trimtab / of the best target that misses no more"
    report.check(
        f"{label}, median", median(hours), f"<= {MAX_MEDIAN_COST_RATIO}", median(hours) <= MAX_MEDIAN_COST_RATIO
    )
    report.check(f"{label}, worst", max(hours), f"<= {MAX_COST_RATIO}", max(hours) <= MAX_COST_RATIO)
    share = max(
        (
            c.violation_ratio
            for c in cases
            if c.baseline_violation_ratio is not None and c.baseline_violation_ratio <= BASELINE_VIOLATION_RATIO
        ),
        default=0.0,
    )
    label = f"requests over the SLO where that target keeps {BASELINE_VIOLATION_RATIO}, worst"
    report.check(label, share, f"<= {MAX_VIOLATION_RATIO}", share <= MAX_VIOLATION_RATIO)
    over = [case.overshoot for case in cases if case.overshoot > MAX_OVERSHOOT]
    label = f"replicas / those that are needed, worst ({len(over)} of {len(cases)} cases are over)"
    report.check(label, max(case.overshoot for case in cases), f"<= {MAX_OVERSHOOT}", not over)


def load_trace(name: str, hours: float) -> Trace | None:
    """Generate or read the named trace, or return None if it does not exist."""
    if name.startswith(synthetic.PREFIX):
        return synthetic.make_trace(name) if name.split(":")[1] in synthetic.SHAPES else None
    return read_trace(Path(name), hours) if Path(name).is_file() else None


def main() -> int:
    """Run every case, print the comparison, and return the exit code."""
    names = [p for p in (os.environ.get("TRACE") or ",".join(sys.argv[1:])).split(",") if p]
    traces = {name: load_trace(name, float(os.environ.get("BENCH_HOURS", "1"))) for name in names}
    missing = [name for name, trace in traces.items() if trace is None]
    if missing or not names:
        print(f"no trace: {', '.join(missing) or 'give TRACE=path[,path] or paths as arguments'}", file=sys.stderr)
        return 2
    fleets = os.environ.get("BENCH_FLEETS", ",".join(PROFILES)).split(",")
    seeds, scrape = int(os.environ.get("BENCH_SEEDS", "1")), float(os.environ.get("BENCH_SCRAPE", "15"))
    if os.environ.get("BENCH_PAST"):
        return warm_start.compare([t for t in traces.values() if t], fleets, scrape)
    report = Report("scaling")
    cases = [(t, fleet, seed) for t in traces.values() if t for fleet in fleets for seed in range(1, seeds + 1)]
    compared = []
    with ProcessPoolExecutor(PROCESSES) as pool:
        for trace, fleet, seed in cases:
            futures = {
                name: pool.submit(run_scaler, trace, fleet, name, seed, scrape)
                for name in scaler_factories(fleet, trace, scrape)
            }
            compared.append(report_case(report, trace, fleet, seed, {name: f.result() for name, f in futures.items()}))
    check_targets(report, compared)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
