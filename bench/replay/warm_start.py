"""`make bench-scaling BENCH_PAST=3 TRACE=...`: measure a policy's first hour with and without a warm start.

One hour of the trace repeats. A fixed fleet serves it for BENCH_PAST hours, recorded in a real Prometheus. Trimtab then
scales for three hours, once from empty state and once seeded from that history. Results are means of BENCH_SEEDS (6)
runs with different arrivals, because a single run varies by about 7 %.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean

from bench.replay.fleet import FixedSchedule, Recorder, parse_policy, read_back
from bench.report import Report
from bench.scaling.profiles import PROFILES
from bench.scaling.scalers import Trimtab
from bench.scaling.service import SYNC_SECONDS, simulate_scaling
from bench.scaling.traces import Trace
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.warm_start.seed import seed_state

LOAD, HISTORICAL_REPLICAS, MAX_REPLICAS = 3.0, 5, 30
"""LOAD is the mean load in replicas at full capacity."""
HOURS, MAX_FIRST_HOUR_RATIO = 3, 1.05


def repeat_first_hour(trace: Trace, hours: int) -> Trace:
    """Build a trace that repeats the first hour of `trace` for the given number of hours."""
    hour = [(at, rate) for at, rate in zip(trace.at, trace.rate, strict=True) if at < 3600.0]
    at = [3600.0 * n + at for n in range(hours) for at, _ in hour]
    return Trace(trace.name, [*at, 3600.0 * hours], [*(rate for _, rate in hour * hours), hour[0][1]])


def compare_starts(report: Report, trace: Trace, fleet: str, scrape: float) -> None:
    """Compare a cold and a warm start for one trace and server kind."""
    kind, hours = PROFILES[fleet], int(os.environ["BENCH_PAST"])
    start_time = (int(time.time()) - 3600 * hours) // MINUTE * MINUTE - MINUTE
    truth = Recorder(kind, FixedSchedule([HISTORICAL_REPLICAS]), start_time, scrape)
    simulate_scaling(
        repeat_first_hour(trace, hours).scaled_to_mean(LOAD * kind.knee.rps),
        kind,
        truth,
        initial_replicas=HISTORICAL_REPLICAS,
        scrape_seconds=scrape,
    )
    load_policy = parse_policy(fleet, MAX_REPLICAS)
    state = seed_state(load_policy, read_back(load_policy, truth, start_time + 3600 * hours))
    report.check(f"{fleet}: the history yields a warm-start state", state is not None, "yes", ok=state is not None)
    syncs_per_hour, shape = (
        round(3600.0 / SYNC_SECONDS),
        repeat_first_hour(trace, HOURS).scaled_to_mean(LOAD * kind.knee.rps),
    )
    for name, initial_state in (("as new", None), ("with its past", state)):
        runs = []
        for seed in range(2, 2 + int(os.environ.get("BENCH_SEEDS", "6"))):  # the history used seed 1
            scaler = Trimtab(kind, scrape)
            if initial_state is not None:
                scaler.warm_start(initial_state, start_time + 3600.0 * hours)
            runs.append(
                simulate_scaling(
                    shape, kind, scaler, initial_replicas=HISTORICAL_REPLICAS, seed=seed, scrape_seconds=scrape
                )
            )
        first = fmean(fmean(one.replicas[:syncs_per_hour]) for one in runs)
        steady_replicas = fmean(fmean(one.replicas[syncs_per_hour:]) for one in runs)
        report.row(
            fleet=fleet, trace=trace.name, begins=name, first_hour=round(first, 2), others=round(steady_replicas, 2),
            over_slo_percent=round(100.0 * fmean(one.violation_ratio for one in runs), 1),
        )  # fmt: skip
        if initial_state is not None:
            description = f"{fleet}: replicas of the first hour / of the others"
            report.check(
                description,
                first / steady_replicas,
                f"<= {MAX_FIRST_HOUR_RATIO}",
                first / steady_replicas <= MAX_FIRST_HOUR_RATIO,
            )


def compare(traces: Sequence[Trace], fleets: Sequence[str], scrape: float) -> int:
    """Compare cold and warm starts for all traces and server kinds, and return the exit code."""
    report = Report("scaling-start")
    for trace in traces:
        for fleet in fleets:
            compare_starts(report, replace(trace, scale=1.0), fleet, scrape)
    return report.finish()
