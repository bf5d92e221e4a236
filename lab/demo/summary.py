"""The demo's result, as text and as JSON: what was compared, the comparison table, and the verdict."""

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Any

from lab.demo import scenario
from lab.demo.checks import evaluate_checks
from lab.demo.formatting import format_seconds, format_share
from lab.demo.results import DemoResults
from lab.demo.workload import repeated_share

MAX_SEND_DELAY_SECONDS = 0.1
"""Above this p99 send delay, the machine's own load is a noticeable part of the measured TTFT."""
SERVE_COMMAND = ".venv/bin/trimtab serve http://gpu1:8000 http://gpu2:8000"
TEXT_WIDTH = 100
ROW = "{:<14}{:<9}{:>9}{:>12}{:>10}{:>10}{:>12}{:>9}{:>8}{:>12}"
COLUMNS = ("requests", "within SLO", "TTFT p50", "TTFT p95", "cache hits", "refused", "failed", "unfinished")


def describe_method() -> list[str]:
    """Return the paragraphs that say what was compared, and what the result depends on."""
    share = repeated_share(scenario.PHASES, scenario.SEED)
    return [
        (
            "Both load balancers got the same requests, and their own identical servers with the same failure and "
            "the replica counts that Trimtab chose. Envoy uses least-request with outlier detection and the gateway's "
            "retry policy, and has no concurrency limit."
        ),
        (
            f"The requests are multi-turn chats in which {100 * share:.0f} % of the prompt tokens repeat an earlier "
            "prefix. That is the main source of Trimtab's gain: expect less if your prompts share less."
        ),
        (
            f"The SLO is a time to first token (TTFT) of {scenario.TTFT_SLO_SECONDS:g} s and a mean inter-token "
            f"latency of {format_seconds(scenario.ITL_SLO_SECONDS)}. Refused, failed and unfinished requests count "
            "as misses. The TTFT percentiles leave out refused and failed requests."
        ),
    ]


def format_summary(results: DemoResults) -> Iterator[str]:
    """Yield the lines of the result. The last one is the verdict."""
    yield "Result (real load balancers, simulated model servers)"
    for paragraph in describe_method():
        yield from textwrap.wrap(paragraph, TEXT_WIDTH, initial_indent="- ", subsequent_indent="  ")
    send_delay = results.send_delay_p99_seconds()
    if send_delay is not None and send_delay > MAX_SEND_DELAY_SECONDS:
        yield f"- This machine was busy: requests were sent {format_seconds(send_delay)} late at p99, on both sides."
    yield ""
    yield ROW.format("phase", "", *COLUMNS)
    for phase in scenario.MEASURED_PHASES:
        yield from _format_rows(results, phase)
    yield ""
    checks = evaluate_checks(results)
    for check in checks:
        yield f"{'ok  ' if check.ok else 'FAIL'} {check.name}: {check.value}"
    yield ""
    yield "To put this gateway in front of your own servers, without Kubernetes, Prometheus or Redis:"
    yield f"    {SERVE_COMMAND}"
    yield ""
    verdict = "PASSED" if all(check.ok for check in checks) else "FAILED"
    base_load = _compare_within_slo(results, scenario.BASE_LOAD_PHASES)
    surge = _compare_within_slo(results, scenario.SURGE_PHASES)
    yield f"{verdict}, on simulated servers. Within the SLO: {base_load} before the surge; {surge} during it."


def build_json(results: DemoResults, kubernetes: str) -> dict[str, Any]:
    """Build the JSON summary. A decision's `at` is in seconds since the start of the load."""
    phases = [
        {
            "phase": phase.name,
            "seconds": phase.seconds,
            "rate": phase.rate,
            "judged": phase.name in scenario.MEASURED_PHASES,
            "replicas": results.replicas.get(phase.name),
            **_stats_by_side(results, [phase.name]),
        }
        for phase in scenario.PHASES
    ]
    started_at = results.started_at or 0.0
    checks = evaluate_checks(results)
    return {
        "compared": " ".join(describe_method()),
        "servers": "simulated",
        "kubernetes": kubernetes,
        "phases": phases,
        "overall": _stats_by_side(results, scenario.MEASURED_PHASES),
        "decisions": [{**asdict(change), "at": round(change.at - started_at, 1)} for change in results.changes],
        "load": {"send_delay_p99_seconds": results.send_delay_p99_seconds()},
        "checks": [asdict(check) for check in checks],
        "ok": all(check.ok for check in checks),
    }


def _stats_by_side(results: DemoResults, phases: Sequence[str]) -> dict[str, Any]:
    return {side: asdict(results.stats(side, phases)) for side in scenario.SIDES}


def _compare_within_slo(results: DemoResults, phases: Sequence[str]) -> str:
    return ", ".join(f"{side} {format_share(results.stats(side, phases).within_slo)}" for side in scenario.SIDES)


def _format_rows(results: DemoResults, phase: str) -> Iterator[str]:
    for side, first_column in zip(scenario.SIDES, (phase, ""), strict=True):
        stats = results.stats(side, [phase])
        yield ROW.format(
            first_column,
            side,
            stats.requests,
            format_share(stats.within_slo),
            format_seconds(stats.ttft_p50_seconds),
            format_seconds(stats.ttft_p95_seconds),
            format_share(stats.cache_hit_rate),
            stats.refused,
            stats.failed,
            stats.unfinished,
        )
