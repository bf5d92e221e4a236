"""`make bench-routing`: compare the p99 latency of load balancing algorithms, and check Trimtab's targets.

A full run writes its tables to out/routing-results.md and redraws docs/internals/routing.svg. Values are medians over
the seeds. Runs are spread over all cores, in the order of their seeds.

Environment variables:
    BENCH_SEEDS (5): seeds per table cell, starting at BENCH_FIRST_SEED (1).
    BENCH_CLOSE_SEEDS (30): seeds for the comparison with Prequal and the oracles on the unequal fleet. Runs there
        differ by half and the target is a few percent, so five seeds would be off by a tenth.
    BENCH_ONLY: run only the scenarios whose name contains this text, and write no files.
    BENCH_CACHE: a folder for finished runs, so that an interrupted benchmark resumes. Use a new one for new code.
"""

from __future__ import annotations

import os
import pickle
import sys
import time
from collections.abc import Iterable
from hashlib import sha256
from multiprocessing import Pool
from pathlib import Path
from statistics import median

from bench.report import Report, text
from bench.routing.baselines import (
    A58,
    Balancer,
    InverseLatency,
    LeastMeanLatency,
    LeastRequest,
    PeakEwma,
    Prequal,
    RandomA58,
    RoundRobin,
    ShortestDelay,
    ShortestQueue,
    UniformRandom,
)
from bench.routing.chart import render_chart
from bench.routing.decision_cost import measure_routing_cpu_seconds
from bench.routing.scenarios import (
    EQUAL_FLEET,
    LOADS,
    MANY_CLIENTS,
    OTHER_SCENARIOS,
    SCALE_OUT,
    SHORT_REQUESTS,
    SINKHOLE_AT,
    SLOW_SCRAPES,
    UNEQUAL_FLEET,
)
from bench.routing.simulation import Result, Scenario, run_scenario
from bench.routing.trimtab_balancers import (
    FourHeartbeats,
    OneHeartbeat,
    Trimtab,
    WeightedP2C,
    WeightedRandom,
    WithoutHeartbeat,
)

FIRST_SEED = int(os.environ.get("BENCH_FIRST_SEED", "1"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("BENCH_SEEDS", "5")))
CLOSE_SEEDS = range(FIRST_SEED, FIRST_SEED + max(len(SEEDS), int(os.environ.get("BENCH_CLOSE_SEEDS", "30"))))
ONLY = os.environ.get("BENCH_ONLY", "")
CACHE = os.environ.get("BENCH_CACHE", "")
ROOT = Path(__file__).parents[2]
TABLES_FILE = ROOT / "out" / "routing-results.md"
CHART_FILE = ROOT / "docs" / "internals" / "routing.svg"
WITHOUT_PROBES: tuple[type[Balancer], ...] = (RoundRobin, LeastMeanLatency, InverseLatency, A58, LeastRequest, PeakEwma)
BALANCERS: tuple[type[Balancer], ...] = (
    Trimtab,
    FourHeartbeats,
    OneHeartbeat,
    WithoutHeartbeat,
    WeightedRandom,
    WeightedP2C,
    RandomA58,
    UniformRandom,
    *WITHOUT_PROBES,
    Prequal,
    ShortestQueue,
    ShortestDelay,
)
RARE_HEARTBEATS = (FourHeartbeats, OneHeartbeat)
ORACLES = (ShortestQueue.name, ShortestDelay.name)
CLOSE = (Trimtab, Prequal, ShortestQueue, ShortestDelay)
SKIPPED_FOR_SHORT_REQUESTS = tuple(c for c in BALANCERS if c not in {*CLOSE, RoundRobin, LeastRequest})
FLOOR_SHARE = 0.1
MAX_ROUTING_CPU_SECONDS = 0.5


Cell = tuple[str, Scenario, type[Balancer], int]


def run_all(
    parts: Iterable[tuple[str, dict[str, Scenario], tuple[type[Balancer], ...]]],
) -> dict[str, dict[str, dict[str, list[Result]]]]:
    """Run each group of (title, scenarios, excluded balancers). Return results by title, scenario, balancer and
    seed.
    """
    found: dict[str, dict[str, dict[str, list[Result]]]] = {}
    cells: list[Cell] = []
    for title, scenarios, excluded in parts:
        found[title] = {
            name: {c.name: [] for c in BALANCERS if c not in excluded} for name in scenarios if ONLY in name
        }
        cells += [
            (f"{title}\n{name}", scenarios[name], balancer, seed)
            for name in found[title]
            for balancer in BALANCERS
            if balancer not in excluded
            for seed in (CLOSE_SEEDS if scenarios is UNEQUAL_FLEET and balancer in CLOSE else SEEDS)
        ]
    cells.sort(key=lambda cell: (cell[1] in OTHER_SCENARIOS.values(), cell[3]))
    began = time.monotonic()
    with Pool() as pool:
        for done, (where, balancer, result) in enumerate(pool.imap(_run_cell, cells), 1):
            title, name = where.split("\n")
            by_balancer = found[title][name]
            by_balancer[balancer].append(result)
            if balancer == ShortestDelay.name:
                shown = ", ".join(f"{other} {median_p99(results):.2f}" for other, results in by_balancer.items())
                took = time.monotonic() - began
                print(f"{done}/{len(cells)}, {took:.0f} s: {name}: {shown}", file=sys.stderr, flush=True)
    return found


def _run_cell(cell: Cell) -> tuple[str, str, Result]:
    """Run one scenario with one balancer and seed, or load its result from the cache."""
    where, scenario, balancer, seed = cell
    cache_file = Path(CACHE) / sha256(f"{scenario} {balancer.name} {seed}".encode()).hexdigest() if CACHE else None
    if cache_file is not None and cache_file.exists():
        result: Result = pickle.loads(cache_file.read_bytes())
        return where, balancer.name, result
    result = run_scenario(scenario, balancer, seed)
    if cache_file is not None:
        cache_file.parent.mkdir(parents=True, exist_ok=True)
        unfinished = cache_file.with_suffix(".new")
        unfinished.write_bytes(pickle.dumps(result))
        unfinished.replace(cache_file)
    return where, balancer.name, result


def median_p99(results: list[Result], seeds: range = SEEDS) -> float:
    """Return the median p99 latency of the runs with these seeds."""
    return median(r.p99 for r in results[: len(seeds)])


def _describe_seeds(seeds: range) -> str:
    return f"seeds {seeds[0]} to {seeds[-1]}"


def check_against(
    report: Report, results: dict[str, dict[str, list[Result]]], peer: str, limit: float, seeds: range = SEEDS
) -> None:
    """Check in each scenario that Trimtab's p99 is at most `limit` times the peer's."""
    for name, by_balancer in results.items():
        theirs = min(median_p99(by_balancer[other], seeds) for other in (ORACLES if peer == "the oracle" else (peer,)))
        ratio = median_p99(by_balancer[Trimtab.name], seeds) / theirs
        report.check(f"{name}: p99 / {peer}", round(ratio, 3), f"<= {limit:g}", ratio <= limit)


def check_weighted_random(report: Report, results: dict[str, dict[str, list[Result]]]) -> None:
    """Check that a random draw does no worse with Trimtab's weights than with gRPC's A58 weights."""
    for name, by_balancer in results.items():
        ratio = median_p99(by_balancer[WeightedRandom.name]) / median_p99(by_balancer[RandomA58.name])
        report.check(f"{name}: weighted random, p99 / {RandomA58.name}", round(ratio, 3), "<= 1", ratio <= 1.0)


def check_weighted_p2c(report: Report, results: dict[str, dict[str, list[Result]]]) -> None:
    """Check that weighted P2C on a reader's own in-flight counts does no worse than a weighted random draw."""
    for name, by_balancer in results.items():
        ratio = median_p99(by_balancer[WeightedP2C.name]) / median_p99(by_balancer[WeightedRandom.name])
        report.check(f"{name}: weighted P2C, p99 / {WeightedRandom.name}", round(ratio, 3), "<= 1", ratio <= 1.0)


def check_scale_out(report: Report, results: dict[str, dict[str, list[Result]]]) -> None:
    """Check that after a load step, published weights keep up with a uniform draw that sees new pods at once."""
    for name, by_balancer in results.items():
        ours, theirs = (median(r.mean for r in by_balancer[c.name]) for c in (WeightedRandom, UniformRandom))
        report.check(
            f"{name}: weighted random, mean / {UniformRandom.name}",
            round(ours / theirs, 3),
            "<= 1.2",
            ours <= 1.2 * theirs,
        )


def check_against_probeless(report: Report, results: dict[str, dict[str, list[Result]]]) -> None:
    """Check that Trimtab's p99 is within 5 % of the best algorithm that does not probe the servers."""
    for name, by_balancer in results.items():
        best = min((median_p99(by_balancer[c.name]), c.name) for c in WITHOUT_PROBES if c.name in by_balancer)
        ratio = median_p99(by_balancer[Trimtab.name]) / best[0]
        report.check(f"{name}: p99 / best without probes ({best[1]})", round(ratio, 3), "<= 1.05", ratio <= 1.05)


def check_sinkhole(report: Report, results: dict[str, dict[str, list[Result]]]) -> None:
    """Check that a server that fails fast loses its traffic within two scrapes."""
    if "fails fast" not in results:
        return
    # The 5 s interval that starts two scrapes after the failure.
    slot = int((SINKHOLE_AT + 2 * OTHER_SCENARIOS["fails fast"].scrape) / 5.0)
    shares = [r.shares[slot][5] / sum(r.shares[slot]) for r in results["fails fast"][Trimtab.name]]
    limit = FLOOR_SHARE / 10 + 0.01
    report.check(
        "fails fast: share two scrapes later", round(median(shares), 4), f"< {limit:g}", median(shares) < limit
    )


def markdown_table(title: str, results: dict[str, dict[str, list[Result]]]) -> list[str]:
    """Format the p99 latencies as Markdown lines, with the best result other than the oracles' in bold."""
    names = [c.name for c in BALANCERS if all(c.name in by_balancer for by_balancer in results.values())]
    lines = [f"### {title}", "", "| p99, s | " + " | ".join(names) + " |", "|---|" + "---|" * len(names)]
    for scenario, by_balancer in results.items():
        cells = [median_p99(by_balancer[name]) for name in names]
        best = min(cell for name, cell in zip(names, cells, strict=True) if name not in ORACLES)
        shown = [f"**{text(c)}**" if c == best else text(c) for c in cells]
        lines.append(f"| {scenario} | " + " | ".join(shown) + " |")
    return [*lines, ""]


def write_tables(report: Report, parts: dict[str, dict[str, dict[str, list[Result]]]]) -> None:
    """Write the checks and the latency tables as Markdown."""
    lines = [
        "# Routing benchmark",
        "",
        f"Medians of {_describe_seeds(SEEDS)}. The first six checks use {_describe_seeds(CLOSE_SEEDS)}.",
        "",
        "### Checks",
        "",
        "| check | measured | target | met |",
        "|---|---|---|---|",
    ]
    for check in report.checks:
        met = "yes" if check["ok"] else "no"
        lines.append(f"| {check['name']} | {text(check['value'])} | {check['target']} | {met} |")
    lines.append("")
    for title, results in parts.items():
        lines += markdown_table(title, results)
    TABLES_FILE.parent.mkdir(exist_ok=True)
    TABLES_FILE.write_text("\n".join(lines))


def write_chart(unequal: dict[str, dict[str, list[Result]]]) -> None:
    """Redraw the documentation's chart of p99 latency by load on the unequal fleet."""
    curves = {
        balancer.name: [median_p99(by_balancer[balancer.name]) for by_balancer in unequal.values()]
        for balancer in BALANCERS
        if balancer is not ShortestQueue
    }
    title = "Unequal fleet with antagonists, 20 clients, scrape every 5 s"
    CHART_FILE.write_text(render_chart(title, LOADS, curves))


def main() -> int:
    """Run all scenarios, print the comparison, and return the exit code."""
    report = Report("routing")
    parts = run_all(
        (
            ("Unequal fleet, 20 clients, scrape every 5 s", UNEQUAL_FLEET, ()),
            ("Unequal fleet, 200 clients", MANY_CLIENTS, RARE_HEARTBEATS),
            ("Unequal fleet, scrape every 15 s", SLOW_SCRAPES, RARE_HEARTBEATS),
            ("Unequal fleet, requests of 0.1 s", SHORT_REQUESTS, SKIPPED_FOR_SHORT_REQUESTS),
            ("Equal fleet", EQUAL_FLEET, RARE_HEARTBEATS),
            ("Other fleets and incidents, at load 0.75 by default", OTHER_SCENARIOS, RARE_HEARTBEATS),
            ("The load grows in one step, and an HPA adds pods", SCALE_OUT, RARE_HEARTBEATS),
        )
    )
    unequal, many, old, quick, equal, others, grown = parts.values()
    for results in parts.values():
        for name, by_balancer in results.items():
            report.row(setting=name, **{balancer: median_p99(runs) for balancer, runs in by_balancer.items()})
    check_against(report, unequal, Prequal.name, 0.95, CLOSE_SEEDS)
    check_against(report, unequal, "the oracle", 1.3, CLOSE_SEEDS)
    check_against(report, many, Prequal.name, 1.1)
    check_against(report, old, Prequal.name, 1.1)
    check_against(report, quick, Prequal.name, 0.87)
    check_against(report, equal, RoundRobin.name, 1.03)
    check_sinkhole(report, others)
    check_weighted_random(report, unequal)
    check_weighted_p2c(report, unequal)
    check_scale_out(report, grown)
    for results in (unequal, many, old, equal, others):
        check_against_probeless(report, results)
    seconds = measure_routing_cpu_seconds(20_000)
    report.check(
        "CPU seconds to route 20,000 instances",
        round(seconds, 3),
        f"<= {MAX_ROUTING_CPU_SECONDS:g}",
        seconds <= MAX_ROUTING_CPU_SECONDS,
    )
    if not ONLY:
        write_tables(report, parts)
        write_chart(unequal)
    return report.finish()


if __name__ == "__main__":
    raise SystemExit(main())
