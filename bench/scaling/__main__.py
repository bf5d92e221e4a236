"""`make bench-scaling TRACE=path[,path]`: Trimtab with its shipped policies beside HPAs, KEDA and an oracle.

Each trace runs on eight fleets (`profiles.py`): `cache`, `slots`, `few`, `computing` and `room` are LLM servers under `policies/vllm.yaml`, `answers` is
one that tells only whole answers, `refusing` the same with a limit, `web` is one under `policies/fastapi.yaml`. A trace gives the shape alone; its mean keeps seven replicas just within the SLO. It may also be
`synthetic:NAME[:SEED]` (waves, event, steps, noise, hump).

KEDA scales on running requests, with ten targets from a sixth of what a replica holds at its SLO to a little more than that. The best one is
chosen afterwards: the cheapest that misses the SLO as rarely as Trimtab. BENCH_HOURS (1) cuts long traces; BENCH_SEEDS (1) makes other
arrivals of the same trace; BENCH_FLEETS (all) chooses; BENCH_SCRAPE (15) is the scrape interval. With BENCH_DURING, something happens after half an
hour: `outage`, Prometheus is away for five minutes; `rollout`, all replicas are replaced, one after the other. With `prompts`, they are 2.5 times as long from the 15th to
the 25th minute. With BENCH_PAST (hours), it is only asked
what the first hour costs when Trimtab begins with a past (`bench/replay/warm_start.py`).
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
"""Replicas that the mean of a trace keeps just within the SLO."""
TARGET_FRACTIONS = tuple(0.16 * 1.25**n for n in range(10))
"""Of the requests that a replica has inside there."""
TUNED_HPA = Controller(tolerance=0.05)
"""Up at once and down after five minutes, as an HPA does, but less tolerant."""
PROCESSES = 2
INCIDENT_AT = 1800.0
"""When something happens."""
OURS = "Trimtab"
UNTUNED, STEERED = "KEDA running 16", "KEDA running 16, steered by Trimtab"
"""An untuned target."""
MAX_MEDIAN_COST_RATIO, MAX_COST_RATIO, MAX_OVERSHOOT = 1.05, 1.15, 1.3
BASELINE_VIOLATION_RATIO, MAX_VIOLATION_RATIO = 0.02, 0.05
"""Of the requests over the SLO: where the best target keeps the first, Trimtab has to keep the second."""


class CaseResult(NamedTuple):
    """Trimtab in one case. `hours`: over those of the best target, and `baseline_violation_ratio` is that one's; None when each one misses more."""

    hours: float | None
    violation_ratio: float
    baseline_violation_ratio: float | None
    overshoot: float


def scaler_factories(fleet: str, trace: Trace, scrape: float) -> dict[str, Callable[[], Scaler]]:
    """All that are compared, by name."""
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
    """One scaler's. Unless `first` says otherwise, the replicas at the start are 70 % full."""
    profile = PROFILES[fleet]
    shaped = trace.scaled_to_mean(MEAN_LOAD_REPLICAS * profile.knee.rps)
    first = first or max(1, round(shaped(0.0) / profile.knee.rps / 0.7))
    controller = None if name in {OURS, "oracle"} else TUNED_HPA
    scaler = scaler_factories(fleet, shaped, scrape_seconds)[name]()
    during = during or os.environ.get("BENCH_DURING")
    profile = replace(profile, long_prompt_interval=(900.0, 1500.0)) if during == "prompts" else profile
    return simulate_scaling(
        shaped, profile, scaler, initial_replicas=first, seed=seed, scrape_seconds=scrape_seconds, controller=controller,
        down=(lambda at: INCIDENT_AT <= at < INCIDENT_AT + 300.0) if during == "outage" else None,
        rollout_at=INCIDENT_AT if during == "rollout" else inf,
    )  # fmt: skip


def report_case(report: Report, trace: Trace, fleet: str, seed: int, outcomes: Mapping[str, Outcome]) -> CaseResult:
    """The rows of one case."""
    ours = outcomes[OURS]
    tuned = {
        name: o for name, o in outcomes.items() if name not in {OURS, "oracle", "KEDA waiting 5", UNTUNED, STEERED}
    }
    best, shaped = (
        cheapest_within(tuned, ours.violation_ratio),
        trace.scaled_to_mean(MEAN_LOAD_REPLICAS * PROFILES[fleet].knee.rps),
    )
    for name in (OURS, best, "HPA CPU 70 %", "KEDA waiting 5", UNTUNED, STEERED, "oracle"):
        if name is not None and name in outcomes:
            o = outcomes[name]
            report.row(
                scaler=name, trace=trace.name, fleet=fleet, seed=seed,
                hours=round(o.hours, 1), over_slo_percent=round(100.0 * o.violation_ratio, 1), most_replicas=max(o.replicas), over_need=round(o.overshoot(shaped, PROFILES[fleet]), 2),
            )  # fmt: skip
    hours, theirs = (
        (None, None) if best is None else (ours.hours / outcomes[best].hours, outcomes[best].violation_ratio)
    )
    return CaseResult(hours, ours.violation_ratio, theirs, ours.overshoot(shaped, PROFILES[fleet]))


def check_targets(report: Report, cases: Sequence[CaseResult]) -> None:
    """The checks of all cases."""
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
    if name.startswith(synthetic.PREFIX):
        return synthetic.make_trace(name) if name.split(":")[1] in synthetic.SHAPES else None
    return read_trace(Path(name), hours) if Path(name).is_file() else None


def main() -> int:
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
