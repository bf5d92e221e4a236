"""Pool each contender's runs over their seeds, and compare the adaptive limits with the best fixed one."""

from collections.abc import Sequence
from statistics import fmean, median_low, quantiles

from bench.real_models.backlog.runs import SWEEP_WARM_UP_SECONDS
from bench.real_models.backlog.scene import ADAPTIVE_STARTS, BEST_FIXED, CONTENDERS
from bench.real_models.backlog.worker import BacklogRun
from bench.real_models.runs import mean_or_none
from lab.simulations.report import Cell, Report, text

MIN_THROUGHPUT_RATIO = 0.9
MAX_LATENCY_RATIO = 1.5
PRINTED_LIMIT_SECONDS = 10


def describe_fixed_run(run: BacklogRun) -> str:
    rps = run.throughput_rps(SWEEP_WARM_UP_SECONDS)
    latency = mean_or_none(run.list_latencies(SWEEP_WARM_UP_SECONDS))
    return f"{run.workload} {run.contender:9} rps={text(rps)} latency_s={text(latency)} failed={run.count_failures()}"


def describe_limits(run: BacklogRun) -> str:
    limits = " ".join(map(str, run.limits[::PRINTED_LIMIT_SECONDS]))
    return f"{run.workload} seed {run.seed} {run.contender:13} limit every {PRINTED_LIMIT_SECONDS} s: {limits}"


def summarize_backlogs(report: Report, runs: Sequence[BacklogRun]) -> None:
    """Add each contender's rows for the whole run and for its second half, and the verdicts on the latter."""
    if not runs:
        return
    by_contender = {contender: [run for run in runs if run.contender == contender] for contender in CONTENDERS}
    half_seconds = runs[0].seconds // 2
    for contender, own in by_contender.items():
        dead = sum(run.dead_letters for run in own)
        report.row(contender=contender, part="whole", **_pool(own, 0), failed=_count_failures(own), dead=dead)
    for contender, own in by_contender.items():
        report.row(contender=contender, part="second half", **_pool(own, half_seconds))
    for contender in ADAPTIVE_STARTS:
        name = f"{contender} against {BEST_FIXED}"
        _compare(report, name, by_contender[contender], by_contender[BEST_FIXED], half_seconds)


def _compare(
    report: Report, name: str, own: Sequence[BacklogRun], best: Sequence[BacklogRun], start_seconds: int
) -> None:
    extra_failures = max(_count_failures(own) - _count_failures(best), 0)
    report.check(f"{name}, extra failures", extra_failures, "0", extra_failures == 0)
    latencies = _list_latencies(own, start_seconds)
    best_latencies = _list_latencies(best, start_seconds)
    if not latencies or not best_latencies:
        report.check(f"{name}, completed jobs", 0, "> 0", False)
        return
    ratio = len(latencies) / len(best_latencies)
    report.goal(f"{name}, throughput ratio", ratio, f">= {MIN_THROUGHPUT_RATIO}", ratio >= MIN_THROUGHPUT_RATIO)
    ratio = fmean(latencies) / fmean(best_latencies)
    report.goal(f"{name}, latency ratio", ratio, f"<= {MAX_LATENCY_RATIO}", ratio <= MAX_LATENCY_RATIO)


def _pool(runs: Sequence[BacklogRun], start_seconds: int) -> dict[str, Cell]:
    latencies = _list_latencies(runs, start_seconds)
    limits = [limit for run in runs for limit in run.limits[start_seconds:]]
    return {
        "seeds": len(runs),
        "rps": fmean(run.throughput_rps(start_seconds) for run in runs),
        "latency_s": mean_or_none(latencies),
        "p95_s": quantiles(latencies, n=20, method="inclusive")[-1] if len(latencies) > 1 else None,
        "min_limit": min(limits),
        "median_limit": median_low(limits),
        "max_limit": max(limits),
    }


def _list_latencies(runs: Sequence[BacklogRun], start_seconds: int) -> list[float]:
    return [seconds for run in runs for seconds in run.list_latencies(start_seconds)]


def _count_failures(runs: Sequence[BacklogRun]) -> int:
    return sum(run.count_failures() for run in runs)
