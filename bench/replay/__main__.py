"""`make bench-replay`: check the estimates of `trimtab replay` against simulated ground truth.

Four simulated replicas serve two days with overload at noon (`truth.py`). The replica counts that replay predicts for
the policy then serve the same requests. With TRACE, the benchmark instead prints the replay report for a fleet that
served that recorded trace.

BENCH_FLEETS (cache,computing) selects server kinds from `bench/scaling/profiles.py`. BENCH_HOURS (2.5) is the length of
a day, and BENCH_SEED (1) the random seed. BENCH_SHAPE (`waves`, `steps`, `noise`) modulates each hour's load. BENCH_RAN
(4) is the historical replica count, or `keda` for scaling by running requests.
"""

from __future__ import annotations

import os
import sys

from bench.replay.trace_report import report_trace
from bench.replay.truth import KnownFleet, Scenario
from bench.report import Report
from bench.scaling.synthetic import SHAPES
from trimtab_controller.replay.timeline import MINUTES_PER_DAY

ALLOWED_ERROR_MINUTES_PER_DAY = 10.0


def compare_with_truth(report: Report, name: str, fleet: KnownFleet) -> None:
    """Compare a backtest's replica-hours, capacity and violation minutes with the truth."""
    result = fleet.report.result
    if result.capacity is None:
        report.check(f"{name}: replica capacity", None, "known", ok=False)
        return
    rerun = fleet.rerun(fleet.report.runs["policy"])
    for column, truth in (("ran", fleet.actual), ("policy", rerun)):
        figures = fleet.report.runs[column]
        report.row(
            fleet=name,
            column=column,
            true_hours=round(sum(truth.replicas) / 60.0, 1),
            reported_hours=figures.hours.value,
            true_violation_minutes=sum(truth.over),
            reported=figures.violation_minutes.value,
            low=figures.violation_minutes.low,
            high=figures.violation_minutes.high,
            limit="found" if result.capacity.reached else "not found",
        )
    error = abs(60.0 * result.runs["ran"].hours / sum(fleet.actual.replicas) - 1.0)
    report.check(f"{name}: error in actual replica-hours", error, "<= 0.01", error <= 0.01)
    error = abs(result.capacity.per_second / fleet.profile.knee.rps - 1.0)
    report.check(f"{name}: error in replica capacity", error, "<= 0.1", error <= 0.1)
    allowed = ALLOWED_ERROR_MINUTES_PER_DAY * len(result.history) / MINUTES_PER_DAY
    error = abs(result.runs["policy"].minutes_over - sum(rerun.over))
    is_close = error <= max(allowed, 0.2 * sum(rerun.over))
    report.check(f"{name}: error in the policy's violation minutes", error, f"<= 20 % or {allowed:.0f}", is_close)


def main() -> int:
    if os.environ.get("TRACE"):
        return report_trace(os.environ["TRACE"])
    shape = os.environ.get("BENCH_SHAPE") or None
    ran = os.environ.get("BENCH_RAN") or "4"
    if not (ran == "keda" or (ran.isdecimal() and int(ran))) or (shape and shape not in SHAPES):
        print(f"BENCH_RAN may be keda or a number; BENCH_SHAPE one of {', '.join(SHAPES)}", file=sys.stderr)
        return 2
    scenario = Scenario(replicas=None if ran == "keda" else int(ran), shape=shape)
    day_hours = float(os.environ.get("BENCH_HOURS", "2.5"))
    seed = int(os.environ.get("BENCH_SEED", "1"))
    report = Report("replay")
    for name in os.environ.get("BENCH_FLEETS", "cache,computing").split(","):
        compare_with_truth(report, name, KnownFleet(scenario, name, day_hours, seed))
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
