"""`make bench-limit`: compare Trimtab's adaptive concurrency limit with published algorithms.

Each value is goodput (completions within the SLO), relative to that of an oracle that always knows the fleet's knee.
Trimtab runs on three disjoint sets of 20 seeds, and each check takes the worst set. The other algorithms run on the
first set, which starts at BENCH_SEED (0).
"""

from __future__ import annotations

import os
import sys

from bench.limit.simulation import ALGORITHMS, DEFAULT_LIMIT, Scenario, oracle_goodput, run_scenario
from bench.report import Report

FIRST_SEED = int(os.environ.get("BENCH_SEED", "0"))
SEED_SETS = [range(FIRST_SEED + 1000 * i, FIRST_SEED + 1000 * i + 20) for i in range(3)]
CHANGE_PERIOD = 40
"""The period at which capacity or demand changes, in the scenarios where it does."""
KNEE = 100.0
ORACLE_KNEE_FRACTIONS = (0.9, 1.0, 1.1, 1.2, 1.3)


def constant_knee(_: int) -> float:
    """Return the same capacity for every period."""
    return KNEE


STEADY = {f"noise {noise:.0%}": Scenario(240, constant_knee, start=KNEE, noise=noise) for noise in (0.05, 0.15, 0.30)}
SCENARIOS = {
    "reach": Scenario(120, constant_knee),
    # Controller start-up: the default limit is too low, and the noise is that of about 100 completions per period.
    "start": Scenario(120, constant_knee, start=32.0, noise=0.15, default=32),
    "fall": Scenario(80, lambda p: KNEE if p < CHANGE_PERIOD else 40.0, start=KNEE),
    "rise": Scenario(80, lambda p: 40.0 if p < CHANGE_PERIOD else KNEE, start=40.0),
    **STEADY,
    "erosion": Scenario(140, lambda p: KNEE * 0.99 ** max(0, p - CHANGE_PERIOD), start=KNEE),
    "timeouts": Scenario(90, constant_knee, start=KNEE, stuck=CHANGE_PERIOD),
    # An hour of light load in periods of 15 s, after the limit has settled under full load.
    "idle": Scenario(
        CHANGE_PERIOD + 240, constant_knee, start=KNEE, demand=lambda p: None if p < CHANGE_PERIOD else 20.0
    ),
}


def measure(name: str, seeds: range) -> dict[str, float]:
    """Return an algorithm's relative goodput in each scenario, its limit after timeouts, and its growth when idle."""
    results = {}
    for key, scenario in SCENARIOS.items():
        runs = [run_scenario(name, scenario, seed) for seed in seeds]
        best = max(sum(oracle_goodput(share, scenario, seed) for seed in seeds) for share in ORACLE_KNEE_FRACTIONS)
        results[key] = sum(sum(r.goodputs) for r in runs) / best
        if key == "timeouts":
            results["last limit"] = max(r.limits[-1] for r in runs)
        if key == "idle":
            results["growth"] = max(max(r.limits[CHANGE_PERIOD + 1 :]) / r.limits[CHANGE_PERIOD] for r in runs)
    return results


def main() -> int:
    """Run all algorithms, print the comparison, and return the exit code."""
    report = Report("limit")
    ours = [measure("ours", seeds) for seeds in SEED_SETS]
    for seeds, results in zip(SEED_SETS, ours, strict=True):
        report.row(algorithm=f"ours, seeds {seeds.start}-{seeds.stop - 1}", **results)
    for name in ALGORITHMS:
        if name != "ours":
            report.row(algorithm=name, **measure(name, SEED_SETS[0]))
    for key in SCENARIOS:
        minimum = 0.85 if key == "reach" else 0.93
        worst = min(results[key] for results in ours)
        report.check(f"goodput, {key}", worst, f">= {minimum}", worst >= minimum)
    last, growth = (max(results[key] for results in ours) for key in ("last limit", "growth"))
    half = DEFAULT_LIMIT // 2
    report.check("limit while all requests time out", last, f"<= {half}, half of perInstance x instances", last <= half)
    report.check("growth of the limit in an hour of 20 in flight", growth, "<= 1", growth <= 1.0)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
