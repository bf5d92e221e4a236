"""Pair the runs by seed, and judge the medians of their ratios."""

from collections.abc import Collection, Iterable, Sequence
from math import sqrt
from statistics import median, stdev

from bench.real_models.combining.runs import COMBINE, COMBINING_ROUTERS, HAPROXY, RIVALS, SLOTS, CombiningRun
from bench.real_models.combining.workloads import COMBINING_WORKLOADS, MIXED, PASSAGES, QUERIES, ROWS
from lab.simulations.report import Report, text

THROUGHPUT = "throughput_rps"
SLO_RATE = "slo_rps"
MIN_GAINS = {(QUERIES, THROUGHPUT): 1.8, (ROWS, THROUGHPUT): 6.0}
GOAL_GAINS = {(QUERIES, THROUGHPUT): 2.5, (QUERIES, SLO_RATE): 2.5, (ROWS, THROUGHPUT): 15.0}
"""Both are multiples of the best rival's figure."""
GOAL_SLOTS_TO_HAPROXY = 0.9
"""Without combining, the rate within the SLO shows how long a slot idles between two requests."""
MAX_NOISE_ALLOWANCE = 0.1
"""Where combining must only do no harm, a ratio may be two standard errors below 1, up to this."""


def describe_combining_run(run: CombiningRun) -> str:
    figures = [f"{name}={text(getattr(run, name))}" for name in (THROUGHPUT, SLO_RATE, "server_cpu_ms")]
    counts = [f"wrong={run.wrong_answers}/{run.checked_answers}", f"failed={len(run.failures)}"]
    reasons = [f"({reason})" for reason in sorted(set(run.failures))]
    return " ".join([f"{run.workload} seed {run.seed} {run.router:15}", *figures, *counts, *reasons])


def summarize_combining(report: Report, runs: Sequence[CombiningRun]) -> None:
    """Add a row for each run, one with each router's medians, and the verdicts."""
    for workload in COMBINING_WORKLOADS:
        peers = [run for run in runs if run.workload == workload]
        for router in COMBINING_ROUTERS:
            own = [run for run in peers if run.router == router]
            figures = [_list_figures(run, peers) for run in own]
            for run, cells in zip(own, figures, strict=True):
                report.row(workload=workload, router=router, seed=run.seed, **cells)
            if own:
                medians = {name: _median(cells[name] for cells in figures) for name in figures[0]}
                report.row(workload=workload, router=router, seed="median", **medians)
        if peers:
            _check_answers(report, workload, peers)
            _check_ratios(report, workload, peers)


def _median(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return median(known) if known else None


def _compute_ratio(
    run: CombiningRun, peers: Sequence[CombiningRun], measure: str, baselines: Collection[str]
) -> float | None:
    """Divide a run's figure by the best of these routers' for the same seed. None unless all of them have one."""
    value: float | None = getattr(run, measure)
    others: list[float] = [
        getattr(peer, measure) for peer in peers if peer.seed == run.seed and peer.router in baselines
    ]
    if value is None or len(others) < len(baselines) or not max(others):
        return None
    return value / max(others)


def _list_ratios(runs: Sequence[CombiningRun], router: str, measure: str, baselines: Collection[str]) -> list[float]:
    ratios = [_compute_ratio(run, runs, measure, baselines) for run in runs if run.router == router]
    return [ratio for ratio in ratios if ratio is not None]


def _list_figures(run: CombiningRun, peers: Sequence[CombiningRun]) -> dict[str, float | None]:
    figures = {}
    for column, measure in (("rps", THROUGHPUT), ("slo_rps", SLO_RATE)):
        figures[column] = getattr(run, measure)
        figures[f"{column}/rival"] = _compute_ratio(run, peers, measure, RIVALS)
        figures[f"{column}/slots"] = _compute_ratio(run, peers, measure, [SLOTS])
    return figures | {"server_cpu_ms": run.server_cpu_ms, "client_cpu_ms": run.client_cpu_ms}


def _check_answers(report: Report, workload: str, runs: Sequence[CombiningRun]) -> None:
    """Check the rivals' runs too, because their failures would flatter the ratios."""
    failures = sum(len(run.failures) for run in runs)
    report.check(f"{workload}, failures", failures, "0", failures == 0)
    wrong = sum(run.wrong_answers for run in runs)
    checked = sum(run.checked_answers for run in runs)
    report.check(f"{workload}, wrong answers among {checked}", wrong, "0", checked > 0 and wrong == 0)


def _check_ratios(report: Report, workload: str, runs: Sequence[CombiningRun]) -> None:
    for measure in (THROUGHPUT, SLO_RATE):
        gain = _median(_list_ratios(runs, COMBINE, measure, RIVALS))
        for limits, record in ((MIN_GAINS, report.check_timing), (GOAL_GAINS, report.goal)):
            if gain is not None and (limit := limits.get((workload, measure))):
                record(f"{workload}, {measure} relative to the best rival", gain, f">= {limit:g}", gain >= limit)
        if workload in (MIXED, PASSAGES) and (ratios := _list_ratios(runs, COMBINE, measure, [SLOTS])):
            limit = 1 - _estimate_noise(ratios)
            name = f"{workload}, {measure} relative to {SLOTS}"
            report.check_timing(name, median(ratios), f">= {text(limit)}", median(ratios) >= limit)
    if workload == QUERIES and (ratios := _list_ratios(runs, SLOTS, SLO_RATE, [HAPROXY])):
        name = f"{workload}, {SLO_RATE} of {SLOTS} relative to {HAPROXY}"
        report.goal(name, median(ratios), f">= {GOAL_SLOTS_TO_HAPROXY}", median(ratios) >= GOAL_SLOTS_TO_HAPROXY)


def _estimate_noise(ratios: Sequence[float]) -> float:
    if len(ratios) == 1:
        return MAX_NOISE_ALLOWANCE
    return min(2 * stdev(ratios) / sqrt(len(ratios)), MAX_NOISE_ALLOWANCE)
