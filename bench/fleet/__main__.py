"""`make bench-fleet`: compare round robin, least-in-flight and Trimtab when one server becomes 4x slower.

Trimtab runs as the controller with real Prometheus and Redis, plus `trimtab.AsyncBalancer`, without a concurrency limit
or scaling. BENCH_SEEDS (3) is the number of pooled runs per fleet.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from bench.fleet.harness import AFTER, BEFORE, SIDES, SLOWDOWN, Scenario, run_scenario
from bench.report import Cell, Report
from lab.fleet import ServerSpec
from lab.latency import summarize_latencies
from lab.load import LEAST_IN_FLIGHT, ROUND_ROBIN, TRIMTAB

SEEDS = range(1, 1 + int(os.environ.get("BENCH_SEEDS", "3")))
LOAD = 0.6
"""The offered load as a fraction of the fleet's capacity."""
SLOTS = 4
SERVICE_SECONDS = 0.12
UNEQUAL_SPEEDS = (1.0, 0.9, 0.6, 0.4)
TARGETS = {ROUND_ROBIN: 0.6, LEAST_IN_FLIGHT: 0.9}


def capacity(specs: Sequence[ServerSpec]) -> float:
    """Return the total capacity of the servers in requests/s."""
    return sum(spec.capacity() for spec in specs)


def unequal_scenario() -> Scenario:
    """Return the scenario for four unequal servers, loaded to 60 % of their capacity after the slowdown."""
    specs = tuple(ServerSpec(SLOTS, SERVICE_SECONDS, speed) for speed in UNEQUAL_SPEEDS)
    lost = specs[0].capacity() * (1.0 - 1.0 / SLOWDOWN)
    return Scenario(specs, LOAD * (capacity(specs) - lost))


def uniform_scenario() -> Scenario:
    """Return the scenario for five identical servers, loaded to 60 % of their initial capacity."""
    specs = (ServerSpec(SLOTS, 2 * SERVICE_SECONDS),) * 5
    return Scenario(specs, LOAD * capacity(specs))


FLEETS = {"unequal": unequal_scenario, "all alike": uniform_scenario}


def measure(report: Report, name: str, runs: Sequence[list[dict[str, Any]]]) -> None:
    """Add the rows and checks for one fleet's runs to the report."""
    for phases in ((BEFORE,), (AFTER,), (BEFORE, AFTER)):
        when = " + ".join(phases)
        p99 = {}
        for side in SIDES:
            rows_by_run = [[row for row in rows if row.get("side") == side and row["phase"] in phases] for rows in runs]
            cells = latency_cells(rows_by_run)
            report.row(fleet=name, when=when, side=side, **cells)
            p99[side] = float(cells["p99_s"] or "inf")
        if AFTER in phases:
            for baseline, target in TARGETS.items():
                ratio = round(p99[TRIMTAB] / p99[baseline], 3)
                report.check(f"{name}, {when}: p99 / {baseline}'s", ratio, f"<= {target}", ratio <= target)


def latency_cells(rows_by_run: Sequence[Sequence[dict[str, Any]]]) -> dict[str, Cell]:
    """Pool the requests of all runs into table cells. Unfinished requests count with the time they had waited."""
    pooled = [row for rows in rows_by_run for row in rows]
    stats = summarize_latencies(row["seconds"] for row in pooled)
    return {
        "requests": stats.count,
        "failed": sum(row["status"] != 200 and not row.get("unfinished") for row in pooled),
        "unanswered": sum(bool(row.get("unfinished")) for row in pooled),
        "p50_s": _rounded(stats.p50),
        "p95_s": _rounded(stats.p95),
        "p99_s": _rounded(stats.p99),
        "p99_by_seed": " ".join(
            str(_rounded(summarize_latencies(row["seconds"] for row in rows).p99)) for rows in rows_by_run
        ),
        "late_p99_ms": round(1000.0 * (summarize_latencies(row["late"] for row in pooled).p99 or 0.0), 1),
    }


def _rounded(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds, 3)


def main(names: Iterable[str] = tuple(FLEETS)) -> int:
    """Run the scenarios one at a time, so that they do not compete for CPU, and return the exit code."""
    report = Report("fleet")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder:
        for number, name in enumerate(names):
            runs = [run_scenario(FLEETS[name](), seed, Path(folder) / f"{number}-{seed}") for seed in SEEDS]
            measure(report, name, runs)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
