"""Pair the runs by seed, and judge the medians of their ratios."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from math import sqrt
from statistics import median, stdev

from bench.real_models.combining.routers import COMBINE, COMBINING_ROUTERS, EQUAL, HAPROXY, RELEASE, RIVALS, SLOTS
from bench.real_models.combining.runs import CombiningRun
from bench.real_models.combining.workloads import COMBINING_WORKLOADS, GPU_STAND_IN, MIXED, PASSAGES, QUERIES, ROWS
from lab.simulations.report import Report, text

THROUGHPUT = "throughput_rps"
SLO_RATE = "slo_rps"
ROUTER_CPU = "router_cpu_ms"
CPU_TIMES = ("server_cpu_ms", ROUTER_CPU, "picker_cpu_ms", "envoy_cpu_ms", "client_cpu_ms")
MIN_GAINS = {(QUERIES, THROUGHPUT): 1.4, (ROWS, THROUGHPUT): 6.0, (GPU_STAND_IN, THROUGHPUT): 4.0}
"""A lower gain is a regression. Each is below the lowest median that any machine has given."""
GOAL_GAINS = {(QUERIES, THROUGHPUT): 2.5, (QUERIES, SLO_RATE): 2.5, (ROWS, THROUGHPUT): 15.0}
"""Both are multiples of the best rival's figure."""
GOAL_SLOTS_TO_HAPROXY = 0.9
"""Without combining, the rate within the SLO shows how long a slot idles between two requests."""
MAX_NOISE_ALLOWANCE = 0.1
"""Where combining must only do no harm, a ratio may be two standard errors below 1, up to this."""


def describe_combining_run(run: CombiningRun) -> str:
    values = {name: getattr(run, name) for name in (THROUGHPUT, SLO_RATE, *CPU_TIMES)}
    figures = [f"{name}={text(value)}" for name, value in values.items() if value is not None]
    counts = [f"wrong={run.wrong_answers}/{run.checked_answers}", f"failed={len(run.failures)}"]
    if run.checks is not None:
        results = ",".join(f"{result}:{count}" for result, count in sorted(run.checks.items()))
        counts.append(f"checks={results or 0}")
    reasons = [f"({reason})" for reason in sorted(set(run.failures))]
    return " ".join([f"{run.workload} seed {run.seed} {run.router:15}", *figures, *counts, *reasons])


def summarize_combining(report: Report, runs: Sequence[CombiningRun]) -> None:
    """Add a row for each run, one with each router's medians, and the verdicts."""
    for workload in COMBINING_WORKLOADS:
        peers = [run for run in runs if run.workload == workload]
        for router in (*COMBINING_ROUTERS, RELEASE):
            own = [run for run in peers if run.router == router]
            figures = [_list_figures(run, peers) for run in own]
            for run, cells in zip(own, figures, strict=True):
                report.row(workload=workload, router=router, seed=run.seed, **cells)
            if own:
                medians = {name: _median(cells[name] for cells in figures) for name in figures[0]}
                report.row(workload=workload, router=router, seed="median", **medians)
        if peers:
            _check_answers(report, workload, peers)
            _check_false_alarms(report, workload, peers)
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
    figures |= {name: getattr(run, name) for name in CPU_TIMES}
    figures["checks"] = None if run.checks is None else sum(run.checks.values())
    if any(peer.router == RELEASE for peer in peers):
        for column, measure in (("rps", THROUGHPUT), ("slo_rps", SLO_RATE), ("router_cpu", ROUTER_CPU)):
            figures[f"{column}/release"] = _compute_ratio(run, peers, measure, [RELEASE])
    return figures


def _check_answers(report: Report, workload: str, runs: Sequence[CombiningRun]) -> None:
    """Check the rivals' runs too, because their failures would flatter the ratios."""
    failures = sum(len(run.failures) for run in runs)
    report.check(f"{workload}, failures", failures, "0", failures == 0)
    wrong = sum(run.wrong_answers for run in runs)
    checked = sum(run.checked_answers for run in runs)
    report.check(f"{workload}, wrong answers among {checked}", wrong, "0", checked > 0 and wrong == 0)


def _check_false_alarms(report: Report, workload: str, runs: Sequence[CombiningRun]) -> None:
    """Count each difference that the gateway found as a false alarm, because a list changes no result here."""
    counts = [Counter(run.checks) for run in runs if run.checks is not None]
    if not counts:
        return
    results = sum(counts, Counter[str]())
    alarms = results.total() - results[EQUAL]
    report.check(f"{workload}, false alarms among {results.total()} checks", alarms, "0", alarms == 0)
    if (workload, THROUGHPUT) in MIN_GAINS:  # these must combine, so a missing metric cannot pass as no alarms
        fewest = min(count.total() for count in counts)
        report.check(f"{workload}, fewest checks in a run", fewest, ">= 1", fewest >= 1)


def _check_ratios(report: Report, workload: str, runs: Sequence[CombiningRun]) -> None:
    for measure in (THROUGHPUT, SLO_RATE):
        gain = _median(_list_ratios(runs, COMBINE, measure, RIVALS))
        for limits, record in ((MIN_GAINS, report.check_timing), (GOAL_GAINS, report.goal)):
            if gain is not None and (limit := limits.get((workload, measure))):
                record(f"{workload}, {measure} relative to the best rival", gain, f">= {limit:g}", gain >= limit)
        if workload in (MIXED, PASSAGES):
            _check_no_loss(report, workload, runs, measure, SLOTS)
        _check_no_loss(report, workload, runs, measure, RELEASE)
    if workload == QUERIES and (ratios := _list_ratios(runs, SLOTS, SLO_RATE, [HAPROXY])):
        name = f"{workload}, {SLO_RATE} of {SLOTS} relative to {HAPROXY}"
        report.goal(name, median(ratios), f">= {GOAL_SLOTS_TO_HAPROXY}", median(ratios) >= GOAL_SLOTS_TO_HAPROXY)


def _check_no_loss(report: Report, workload: str, runs: Sequence[CombiningRun], measure: str, baseline: str) -> None:
    if ratios := _list_ratios(runs, COMBINE, measure, [baseline]):
        limit = 1 - _estimate_noise(ratios)
        name = f"{workload}, {measure} relative to {baseline}"
        report.check_timing(name, median(ratios), f">= {text(limit)}", median(ratios) >= limit)


def _estimate_noise(ratios: Sequence[float]) -> float:
    if len(ratios) == 1:
        return MAX_NOISE_ALLOWANCE
    return min(2 * stdev(ratios) / sqrt(len(ratios)), MAX_NOISE_ALLOWANCE)
