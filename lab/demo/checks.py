"""The checks that decide the demo's verdict. None has a tolerance: being worse than Envoy in any phase fails."""

import operator
from collections.abc import Callable
from dataclasses import dataclass

from lab.demo import scenario
from lab.demo.formatting import format_seconds, format_share
from lab.demo.results import DemoResults, Stats


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one check, and the figures behind it."""

    name: str
    ok: bool
    value: str


@dataclass(frozen=True, slots=True)
class Comparison:
    """A figure in which Trimtab must be at least as good as Envoy."""

    name: str
    read: Callable[[Stats], float | None]
    is_as_good: Callable[[float, float], bool]
    format: Callable[[float | None], str]


COMPARISONS = (
    Comparison("share within the SLO", lambda stats: stats.within_slo, operator.ge, format_share),
    Comparison("TTFT p50", lambda stats: stats.ttft_p50_seconds, operator.le, format_seconds),
    Comparison("TTFT p95", lambda stats: stats.ttft_p95_seconds, operator.le, format_seconds),
    Comparison("cache hit rate", lambda stats: stats.cache_hit_rate, operator.ge, format_share),
    Comparison("failed requests", lambda stats: stats.failed, operator.le, str),
)


def evaluate_checks(results: DemoResults) -> list[Check]:
    """Compare Trimtab with Envoy in each measured phase, and check its response to the surge."""
    comparisons = [_compare(results, comparison) for comparison in COMPARISONS]
    return [*comparisons, _check_admission(results), _check_scaling(results)]


def _compare(results: DemoResults, comparison: Comparison) -> Check:
    """Compare one figure in every measured phase. A phase in which it is missing counts as lost."""
    losses = []
    for phase in scenario.MEASURED_PHASES:
        trimtab = comparison.read(results.stats(scenario.TRIMTAB, [phase]))
        envoy = comparison.read(results.stats(scenario.ENVOY, [phase]))
        if trimtab is None or envoy is None or not comparison.is_as_good(trimtab, envoy):
            losses.append(f"{comparison.format(trimtab)} against Envoy's {comparison.format(envoy)} in '{phase}'")
    return Check(comparison.name, not losses, "; ".join(losses) or "no worse than Envoy in any phase")


def _check_admission(results: DemoResults) -> Check:
    surge = results.stats(scenario.TRIMTAB, [scenario.SURGE])
    value = f"refused {surge.refused} of {surge.requests} requests in the surge"
    return Check("admission control", surge.refused > 0, value)


def _check_scaling(results: DemoResults) -> Check:
    raised = sorted({change.field for change in results.changes if change.raises_bound})
    before = results.replicas.get(scenario.FAILURE, 0)
    after = results.replicas.get(scenario.SCALED_OUT, 0)
    value = f"raised {' and '.join(raised) or 'no bound'}; {before} replicas before the surge and {after} after it"
    return Check("autoscaling", bool(raised) and after > before, value)
