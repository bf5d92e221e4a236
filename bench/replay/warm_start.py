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

from bench.replay.fleet import Given, Recorder, policy, read_back
from bench.report import Report
from bench.scaling.profiles import PROFILES
from bench.scaling.scalers import Trimtab
from bench.scaling.service import SYNC_SECONDS, simulate_scaling
from bench.scaling.traces import Trace
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.warm_start.seed import seed_state

LOAD, RAN, MOST = 3.0, 5, 30
"""LOAD is the mean load in replicas at full capacity."""
HOURS, NO_MORE = 3, 1.05


def again(trace: Trace, hours: int) -> Trace:
    """Build a trace that repeats the first hour of `trace` for the given number of hours."""
    hour = [(at, rate) for at, rate in zip(trace.at, trace.rate, strict=True) if at < 3600.0]
    at = [3600.0 * n + at for n in range(hours) for at, _ in hour]
    return Trace(trace.name, [*at, 3600.0 * hours], [*(rate for _, rate in hour * hours), hour[0][1]])


def judge(report: Report, trace: Trace, fleet: str, scrape: float) -> None:
    """Compare a cold and a warm start for one trace and server kind."""
    kind, hours = PROFILES[fleet], int(os.environ["BENCH_PAST"])
    begins = (int(time.time()) - 3600 * hours) // MINUTE * MINUTE - MINUTE
    truth = Recorder(kind, Given([RAN]), begins, scrape)
    simulate_scaling(
        again(trace, hours).scaled_to_mean(LOAD * kind.knee.rps),
        kind,
        truth,
        initial_replicas=RAN,
        scrape_seconds=scrape,
    )
    given = policy(fleet, MOST)
    state = seed_state(given, read_back(given, truth, begins + 3600 * hours))
    report.check(f"{fleet}: the past tells what to begin with", state is not None, "yes", ok=state is not None)
    each, shape = round(3600.0 / SYNC_SECONDS), again(trace, HOURS).scaled_to_mean(LOAD * kind.knee.rps)
    for name, begin in (("as new", None), ("with its past", state)):
        found = []
        for seed in range(2, 2 + int(os.environ.get("BENCH_SEEDS", "6"))):  # the past had seed 1
            scaler = Trimtab(kind, scrape)
            if begin is not None:
                scaler.warm_start(begin, begins + 3600.0 * hours)
            found.append(simulate_scaling(shape, kind, scaler, initial_replicas=RAN, seed=seed, scrape_seconds=scrape))
        first = fmean(fmean(one.replicas[:each]) for one in found)
        usual = fmean(fmean(one.replicas[each:]) for one in found)
        report.row(
            fleet=fleet, trace=trace.name, begins=name, first_hour=round(first, 2), others=round(usual, 2),
            over_slo_percent=round(100.0 * fmean(one.violation_ratio for one in found), 1),
        )  # fmt: skip
        if begin is not None:
            words = f"{fleet}: replicas of the first hour / of the others"
            report.check(words, first / usual, f"<= {NO_MORE}", first / usual <= NO_MORE)


def compare(traces: Sequence[Trace], fleets: Sequence[str], scrape: float) -> int:
    """Compare cold and warm starts for all traces and server kinds, and return the exit code."""
    report = Report("scaling-start")
    for trace in traces:
        for fleet in fleets:
            judge(report, replace(trace, scale=1.0), fleet, scrape)
    return report.finish()
