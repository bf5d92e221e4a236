"""Pool runs over their seeds, and check Trimtab's limits against nginx."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import sqrt
from statistics import fmean, stdev

from bench.real_models.routers import NGINX, ROUTERS, TRIMTAB
from bench.real_models.runs import Run, mean_or_none
from bench.real_models.workloads import WORKLOADS
from lab.simulations.report import Cell, Report, text

MAX_NOISE_ALLOWANCE = 0.05
"""A latency ratio may exceed its limit by one standard error, up to this."""


@dataclass(frozen=True)
class Ratio:
    """A ratio of two means. Its value needs one seed, and its standard error needs two."""

    value: float | None = None
    standard_error: float | None = None


@dataclass(frozen=True)
class Comparison:
    """A router beside nginx, on the seeds that both have finished."""

    seeds: int
    failures: int
    latency: Ratio
    tokens: Ratio
    loads: Ratio


def estimate_ratio(pairs: Sequence[tuple[float, float]]) -> Ratio:
    """Estimate the ratio of the means of paired samples, with its standard error by the delta method."""
    baseline_mean = mean_or_none(baseline for _, baseline in pairs)
    if not baseline_mean:
        return Ratio()
    ratio = fmean(value for value, _ in pairs) / baseline_mean
    if len(pairs) == 1:
        return Ratio(ratio)
    residuals = [value - ratio * baseline for value, baseline in pairs]
    return Ratio(ratio, stdev(residuals) / sqrt(len(pairs)) / baseline_mean)


def compare_runs(runs: Sequence[Run], nginx_runs: Sequence[Run]) -> Comparison:
    pairs = [(run, nginx) for run in runs for nginx in nginx_runs if run.seed == nginx.seed]
    latencies = [
        (fmean(run.latencies_seconds), fmean(nginx.latencies_seconds))
        for run, nginx in pairs
        if run.latencies_seconds and nginx.latencies_seconds
    ]
    return Comparison(
        seeds=len(pairs),
        failures=sum(len(run.failures) for run in runs),
        latency=estimate_ratio(latencies),
        tokens=estimate_ratio([(run.computed_tokens, nginx.computed_tokens) for run, nginx in pairs]),
        loads=estimate_ratio([(run.loads, nginx.loads) for run, nginx in pairs]),
    )


def describe_run(run: Run) -> str:
    cells = _pool([run]) | {
        "cpu_s": sum(run.cpu_seconds),
        "traffic_s": run.traffic_seconds,
        "total_s": run.total_seconds,
    }
    figures = [f"{name}={text(value)}" for name, value in cells.items() if value is not None]
    reasons = [f"({reason})" for reason in sorted(set(run.failures))]
    return " ".join([f"{run.workload} seed {run.seed} {run.router:11}", *figures, *reasons])


def summarize(report: Report, runs: Sequence[Run]) -> None:
    """Add a row for each workload and router, and the checks."""
    for name in WORKLOADS:
        by_router = {
            router: [run for run in runs if (run.workload, run.router) == (name, router)] for router in ROUTERS
        }
        for router, router_runs in by_router.items():
            if not router_runs:
                continue
            nginx_runs = [] if router == NGINX else by_router[NGINX]
            comparison = compare_runs(router_runs, nginx_runs)
            ratios = {
                "latency/nginx": comparison.latency.value,
                "std_error": comparison.latency.standard_error,
                "tokens/nginx": comparison.tokens.value,
            }
            servers = router_runs[0].servers
            report.row(
                workload=name, router=router, seeds=len(router_runs), **_pool(router_runs), **ratios, servers=servers
            )
            if router == TRIMTAB and comparison.seeds:
                _check_limits(report, name, comparison)


def _pool(runs: Sequence[Run]) -> dict[str, Cell]:
    return {
        "requests": sum(run.requests for run in runs),
        "failed": sum(len(run.failures) for run in runs),
        "latency_s": mean_or_none(seconds for run in runs for seconds in run.latencies_seconds),
        "ttft_s": mean_or_none(seconds for run in runs for seconds in run.ttfts_seconds),
        "tokens": sum(run.computed_tokens for run in runs) or None,
        "loads": sum(run.loads for run in runs) or None,
        "busiest": fmean(run.busiest_share for run in runs),
    }


def _check_limits(report: Report, name: str, comparison: Comparison) -> None:
    report.check(f"{name}, failures", comparison.failures, "0", comparison.failures == 0)
    allowance = min(comparison.latency.standard_error or 0.0, MAX_NOISE_ALLOWANCE)
    limits = [
        ("latency", comparison.latency.value, WORKLOADS[name].max_latency_ratio + allowance),
        ("computed prompt tokens", comparison.tokens.value, WORKLOADS[name].max_tokens_ratio),
        ("model loads", comparison.loads.value, WORKLOADS[name].max_loads_ratio),
    ]
    for measure, ratio, limit in limits:
        if limit is not None:
            is_met = ratio is not None and ratio <= limit
            report.check(f"{name}, {measure} relative to nginx", ratio, f"<= {text(limit)}", is_met)
