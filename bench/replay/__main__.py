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

from bench.replay.fleet import Given, Recorder, days, policy, read_back, shaped
from bench.replay.trace_report import show
from bench.report import Report
from bench.scaling.profiles import PROFILES
from bench.scaling.scalers import Keda
from bench.scaling.service import simulate_scaling
from bench.scaling.synthetic import SHAPES
from bench.scaling.traces import Trace
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.backtest import run_backtest

DAYS, LOAD, RAN, MOST = 2, 2.3, 4, 16
"""LOAD is the mean load in replicas at full capacity. The peak at noon is more than twice that."""
SCRAPE_SECONDS = 30.0
TARGET = 0.75
"""KEDA's target, as a fraction of a replica's requests in flight at its SLO limit."""


def judge(report: Report, fleet: str, trace: Trace, size: int | None) -> None:
    """Compare a backtest with ground truth. `size` is the historical replica count, or None for KEDA."""
    kind, seconds = PROFILES[fleet], int(trace.seconds)
    begins = (int(time.time()) - seconds) // MINUTE * MINUTE - MINUTE
    first = size or RAN
    truth = Recorder(
        kind, Given([size]) if size else Keda("running", TARGET * kind.knee.in_flight), begins, SCRAPE_SECONDS
    )
    ran = simulate_scaling(trace, kind, truth, initial_replicas=first, scrape_seconds=SCRAPE_SECONDS)
    given = policy(fleet, MOST)
    said = run_backtest(given, read_back(given, truth, begins + seconds // MINUTE * MINUTE))
    if said.capacity is None:
        report.check(f"{fleet}: what a replica serves is found", None, "known", ok=False)
        return
    ours = said.runs["policy"]
    late = (said.history.begins - begins) // MINUTE - 1
    replicas = [first] * max(late, 0) + [first if isnan(count) else int(count) for count in ours.replicas]
    again = Recorder(kind, Given(replicas), begins, SCRAPE_SECONDS)
    simulate_scaling(trace, kind, again, initial_replicas=replicas[0], scrape_seconds=SCRAPE_SECONDS)
    over, allowed = sum(again.over), 10.0 * seconds / 86400.0
    report.row(
        fleet=fleet, who="what ran", hours=round(ran.hours, 1), hours_said=round(said.runs["ran"].hours, 1),
        minutes_over=sum(truth.over), minutes_said=said.runs["ran"].minutes_over,
        limit="found" if said.capacity.reached else "not sure",
    )  # fmt: skip
    report.row(
        fleet=fleet, who="the policy", hours=round(sum(again.replicas) / 60.0, 1), hours_said=round(ours.hours, 1),
        minutes_over=over, minutes_said=ours.minutes_over,
        said_to_hold=sum(
            broke and chance == 0.0 for broke, chance in zip(again.over[max(late, 0) :], ours.over, strict=False)
        ),
    )  # fmt: skip
    off = abs(said.runs["ran"].hours / ran.hours - 1.0)
    report.check(f"{fleet}: replica-hours of what ran, off by", off, "<= 0.01", off <= 0.01)
    off = abs(said.capacity.per_second / kind.knee.rps - 1.0)
    report.check(f"{fleet}: what a replica serves, off by", off, "<= 0.1", off <= 0.1)
    off = abs(ours.minutes_over - over)
    words = "minutes over the SLO under the policy's replicas, off by"
    report.check(f"{fleet}: {words}", off, f"<= 20 % or {allowed:.0f}", off <= max(allowed, 0.2 * over))


def main() -> int:
    if os.environ.get("TRACE"):
        return show(os.environ["TRACE"])
    report, fleets = Report("replay"), os.environ.get("BENCH_FLEETS", "cache,computing").split(",")
    hours, seed = float(os.environ.get("BENCH_HOURS", "2.5")), int(os.environ.get("BENCH_SEED", "1"))
    trace, shape = days(DAYS, hours, seed), os.environ.get("BENCH_SHAPE")
    ran = os.environ.get("BENCH_RAN") or str(RAN)
    if not (ran == "keda" or (ran.isdecimal() and int(ran))) or (shape and shape not in SHAPES):
        print(f"BENCH_RAN may be keda or a number; BENCH_SHAPE one of {', '.join(SHAPES)}", file=sys.stderr)
        return 2
    trace = shaped(trace, shape, seed) if shape else trace
    for fleet in fleets:
        judge(report, fleet, trace.scaled_to_mean(LOAD * PROFILES[fleet].knee.rps), None if ran == "keda" else int(ran))
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
