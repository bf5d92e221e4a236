"""`make bench-replay`: check the estimates of `trimtab replay` against simulated ground truth.

Four simulated replicas (`bench/scaling`) serve two days with overload at noon. Replay reads their metrics from a real
Prometheus. The replica counts that it predicts for the policy then serve the same requests. With TRACE, the benchmark
instead prints the replay report for a fleet that served that recorded trace.

BENCH_FLEETS (cache,computing) selects server kinds from `bench/scaling/kinds.py`. BENCH_HOURS (2.5) is the length of a
day, and BENCH_SEED (1) the random seed. BENCH_SHAPE (`waves`, `steps`, `noise`) modulates each hour's load. BENCH_RAN
(4) is the historical replica count, or `keda` for scaling by running requests.
"""

from __future__ import annotations

import os
import sys
import time
from math import isnan

from bench.replay.fleet import FixedSchedule, Recorder, apply_shape, daily_trace, parse_policy, read_back
from bench.replay.trace_report import report_trace
from bench.report import Report
from bench.scaling.profiles import PROFILES
from bench.scaling.scalers import Keda
from bench.scaling.service import simulate_scaling
from bench.scaling.synthetic import SHAPES
from bench.scaling.traces import Trace
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.backtest import run_backtest

DAYS, LOAD, HISTORICAL_REPLICAS, MAX_REPLICAS = 2, 2.3, 4, 16
"""LOAD is the mean load in replicas at full capacity. The peak at noon is more than twice that."""
SCRAPE_SECONDS = 30.0
KEDA_TARGET = 0.75
"""KEDA's target, as a fraction of a replica's requests in flight at its SLO limit."""


def compare_with_truth(report: Report, fleet: str, trace: Trace, size: int | None) -> None:
    """Compare a backtest with ground truth. `size` is the historical replica count, or None for KEDA."""
    kind, seconds = PROFILES[fleet], int(trace.seconds)
    start_time = (int(time.time()) - seconds) // MINUTE * MINUTE - MINUTE
    first = size or HISTORICAL_REPLICAS
    truth = Recorder(
        kind,
        FixedSchedule([size]) if size else Keda("running", KEDA_TARGET * kind.knee.in_flight),
        start_time,
        SCRAPE_SECONDS,
    )
    ran = simulate_scaling(trace, kind, truth, initial_replicas=first, scrape_seconds=SCRAPE_SECONDS)
    load_policy = parse_policy(fleet, MAX_REPLICAS)
    backtest = run_backtest(load_policy, read_back(load_policy, truth, start_time + seconds // MINUTE * MINUTE))
    if backtest.capacity is None:
        report.check(f"{fleet}: what a replica serves is found", None, "known", ok=False)
        return
    policy_run = backtest.runs["policy"]
    offset_minutes = (backtest.history.begins - start_time) // MINUTE - 1
    replicas = [first] * max(offset_minutes, 0) + [
        first if isnan(count) else int(count) for count in policy_run.replicas
    ]
    rerun = Recorder(kind, FixedSchedule(replicas), start_time, SCRAPE_SECONDS)
    simulate_scaling(trace, kind, rerun, initial_replicas=replicas[0], scrape_seconds=SCRAPE_SECONDS)
    violation_minutes, allowed = sum(rerun.over), 10.0 * seconds / 86400.0
    report.row(
        fleet=fleet,
        who="what ran",
        hours=round(ran.hours, 1),
        hours_said=round(backtest.runs["ran"].hours, 1),
        minutes_over=sum(truth.over),
        minutes_said=backtest.runs["ran"].minutes_over,
        limit="found" if backtest.capacity.reached else "not sure",
    )
    report.row(
        fleet=fleet,
        who="the policy",
        hours=round(sum(rerun.replicas) / 60.0, 1),
        hours_said=round(policy_run.hours, 1),
        minutes_over=violation_minutes,
        minutes_said=policy_run.minutes_over,
        said_to_hold=sum(
            broke and chance == 0.0
            for broke, chance in zip(rerun.over[max(offset_minutes, 0) :], policy_run.over, strict=False)
        ),
    )
    error = abs(backtest.runs["ran"].hours / ran.hours - 1.0)
    report.check(f"{fleet}: replica-hours of what ran, off by", error, "<= 0.01", error <= 0.01)
    error = abs(backtest.capacity.per_second / kind.knee.rps - 1.0)
    report.check(f"{fleet}: what a replica serves, off by", error, "<= 0.1", error <= 0.1)
    error = abs(policy_run.minutes_over - violation_minutes)
    description = "minutes over the SLO under the policy's replicas, off by"
    report.check(
        f"{fleet}: {description}", error, f"<= 20 % or {allowed:.0f}", error <= max(allowed, 0.2 * violation_minutes)
    )


def main() -> int:
    if os.environ.get("TRACE"):
        return report_trace(os.environ["TRACE"])
    report, fleets = Report("replay"), os.environ.get("BENCH_FLEETS", "cache,computing").split(",")
    hours, seed = float(os.environ.get("BENCH_HOURS", "2.5")), int(os.environ.get("BENCH_SEED", "1"))
    trace, shape = daily_trace(DAYS, hours, seed), os.environ.get("BENCH_SHAPE")
    ran = os.environ.get("BENCH_RAN") or str(HISTORICAL_REPLICAS)
    if not (ran == "keda" or (ran.isdecimal() and int(ran))) or (shape and shape not in SHAPES):
        print(f"BENCH_RAN may be keda or a number; BENCH_SHAPE one of {', '.join(SHAPES)}", file=sys.stderr)
        return 2
    trace = apply_shape(trace, shape, seed) if shape else trace
    for fleet in fleets:
        compare_with_truth(
            report, fleet, trace.scaled_to_mean(LOAD * PROFILES[fleet].knee.rps), None if ran == "keda" else int(ran)
        )
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
