"""`make bench-replay.directions`: check that the report never gets the direction of a change in violations wrong.

Each scenario of `truth.py` is backtested, and the replicas of every simulated column then serve the same requests. A
column may call its change uncertain; otherwise its direction must be the true one.

BENCH_FLEETS (cache,few,computing) selects server kinds from `bench/scaling/profiles.py`. BENCH_HOURS (2.5) is the
length of a day, and BENCH_SEED (1) the random seed.
"""

from __future__ import annotations

import os
import sys

from bench.replay.truth import SCENARIOS, KnownFleet
from bench.report import Report
from trimtab_controller.commands.replay.report import Direction

COLUMNS = ("policy", "fixed")
MIN_COVERAGE_RATIO = 0.8
"""The share of the true changes that should lie within the reported ranges."""


def add_rows(report: Report, scenario_name: str, profile_name: str, fleet: KnownFleet) -> None:
    """Add a row with the reported and the true change for each simulated column."""
    measured = fleet.report.runs["ran"].violation_minutes.value
    for column in COLUMNS:
        if (figures := fleet.report.runs.get(column)) is None:
            continue
        rerun = fleet.rerun(figures)
        estimate = figures.violation_minutes
        report.row(
            scenario=scenario_name,
            servers=profile_name,
            column=column,
            measured=measured,
            change=estimate.value - measured,
            low=estimate.low - measured,
            high=estimate.high - measured,
            true_change=sum(rerun.over) - sum(fleet.actual.over),
            direction=str(fleet.report.direction(figures)),
            true_direction=str(fleet.true_direction(rerun)),
        )


def main() -> int:
    report = Report("replay directions")
    day_hours = float(os.environ.get("BENCH_HOURS", "2.5"))
    seed = int(os.environ.get("BENCH_SEED", "1"))
    for profile_name in os.environ.get("BENCH_FLEETS", "cache,few,computing").split(","):
        for scenario_name, scenario in SCENARIOS.items():
            add_rows(report, scenario_name, profile_name, KnownFleet(scenario, profile_name, day_hours, seed))
    certain = [row for row in report.rows if row["direction"] != Direction.UNCERTAIN]
    wrong = sum(row["direction"] != row["true_direction"] for row in certain)
    report.check(f"wrong directions, of {len(certain)} certain ones in {len(report.rows)}", wrong, "0", wrong == 0)
    coverage = sum(row["low"] <= row["true_change"] <= row["high"] for row in report.rows) / len(report.rows)
    report.check("true changes within the range", coverage, f">= {MIN_COVERAGE_RATIO}", coverage >= MIN_COVERAGE_RATIO)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
