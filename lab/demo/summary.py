"""The demo's summary: the latency comparison, the controller's decisions, and the pass/fail checks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import groupby
from typing import Any

from lab.demo import scenario
from lab.demo.results import Change, DemoResults
from lab.load import GATEWAY, ROUND_ROBIN, Phase

MAX_SEND_DELAY_SECONDS = 0.02
"""Above this p99 send delay, the load generator itself distorts the measured latencies."""
METHODOLOGY = (
    "All sides got the same requests at the same instants, on fleets of equal servers, slowed at the same moment; "
    "a server that scaling added to one side was added to the others. Round robin sends to each server in turn, "
    "without a proxy. Least-request is an Envoy that sends to the one of two random servers with fewer requests. "
    "Trimtab's gateway is the same Envoy, which asks `trimtab gateway` for each request. "
    "Latency is measured at the client from each request's scheduled time; "
    "unfinished requests count with the time they had waited."
)


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one pass/fail check."""

    name: str
    ok: bool
    value: str


def evaluate_checks(results: DemoResults) -> list[Check]:
    """Evaluate the checks that determine the demo's exit status."""
    trimtab_p99, round_robin_p99 = (
        results.latency_stats(side, scenario.MEASURED_PHASES).p99 for side in (GATEWAY, ROUND_ROBIN)
    )
    limits = [change for change in results.changes if change.moves_limit]
    bounds = [change for change in results.changes if change.moves_bounds]
    unexplained = [change for change in results.changes if not change.reason]
    better = trimtab_p99 is not None and round_robin_p99 is not None and trimtab_p99 < round_robin_p99
    return [
        Check(
            "Trimtab's p99 is below round robin's",
            better,
            f"{format_latency(trimtab_p99)} against {format_latency(round_robin_p99)}",
        ),
        Check("the limit changed at least once", bool(limits), f"{len(limits)} changes"),
        Check("the HPA's bounds changed at least once", bool(bounds), f"{len(bounds)} changes"),
        Check("every change has its reason", not unexplained, f"{len(results.changes)} changes"),
    ]


def build_json(results: DemoResults, phases: Sequence[Phase], kubernetes: str) -> dict[str, Any]:
    """Build the JSON summary. Times are in seconds, and `at` is relative to the start of the load."""
    by_phase = [
        {
            "phase": phase.name,
            "seconds": phase.seconds,
            "rate": phase.rate,
            "judged": phase.name in scenario.MEASURED_PHASES,
            **{side: asdict(results.latency_stats(side, [phase.name])) for side in scenario.SIDES},
        }
        for phase in phases
    ]
    overall = {
        side: {
            **asdict(results.latency_stats(side, scenario.MEASURED_PHASES)),
            "failed": results.count_failed(side, scenario.MEASURED_PHASES),
            "unfinished": results.count_unfinished(side),
        }
        for side in scenario.SIDES
    }
    return {
        "compared": METHODOLOGY,
        "kubernetes": kubernetes,
        "phases": by_phase,
        "overall": overall,
        "decisions": [{**asdict(change), "at": results.since_start(change.at)} for change in results.changes],
        "load": {"cpu": results.load_cpu, "late": asdict(results.send_delay_stats())},
        "checks": [asdict(check) for check in evaluate_checks(results)],
        "ok": all(check.ok for check in evaluate_checks(results)),
    }


def format_summary(results: DemoResults, phases: Sequence[Phase], kubernetes: str) -> Iterator[str]:
    """Yield the lines of the human-readable summary."""
    yield "Decisions that changed something"
    yield from _format_decisions(results)
    yield ""
    yield f"Response times ({' | '.join(scenario.SIDES)})"
    yield f"  {'phase':<12} {'requests':>8}   {'p50':>25}   {'p95':>25}   {'p99':>25}"
    for phase in phases:
        note = "" if phase.name in scenario.MEASURED_PHASES else "   (not judged)"
        yield f"  {phase.name:<12} {_format_latency_columns(results, [phase.name])}{note}"
    yield f"  {'all judged':<12} {_format_latency_columns(results, scenario.MEASURED_PHASES)}"
    for side in scenario.SIDES:
        yield (
            f"  {side}: {results.count_failed(side, scenario.MEASURED_PHASES)} failed, "
            f"{results.count_unfinished(side)} unanswered at the end"
        )
    yield ""
    yield from _wrap_text(METHODOLOGY)
    send_delay = results.send_delay_stats()
    cpu = "unknown" if results.load_cpu is None else f"{results.load_cpu:.0%} of a core"
    yield (
        f"Load generator: {cpu}, requests sent late by {format_latency(send_delay.p99)} at p99. "
        f"Kubernetes: {kubernetes}."
    )
    if send_delay.p99 is not None and send_delay.p99 > MAX_SEND_DELAY_SECONDS:
        yield (
            f"CAUTION: that is more than {MAX_SEND_DELAY_SECONDS * 1000:.0f} ms: "
            "this machine was too busy to trust the small differences."
        )
    yield ""
    for check in evaluate_checks(results):
        yield f"{'ok  ' if check.ok else 'FAIL'} {check.name}: {check.value}"


def format_latency(value: float | None) -> str:
    """Format a latency compactly, in milliseconds or seconds."""
    if value is None:
        return "-"
    return f"{value * 1000:.0f} ms" if value < 1 else f"{value:.2f} s"


def format_change(change: Change) -> str:
    """Format a change as `field before -> after (reason)`."""
    return f"{change.field} {_format_value(change.before)} -> {_format_value(change.after)} ({change.reason})"


def _format_decisions(results: DemoResults) -> Iterator[str]:
    for at, group in groupby(results.changes, key=lambda change: results.since_start(change.at)):
        together = list(group)
        when = "      " if at is None else f"{at:+5.0f}s"
        for change in together:
            if not change.is_weight:
                yield f"  {when} {format_change(change)}"
        weights = ", ".join(
            f"{_format_weight_change(change)} ({change.reason})" for change in together if change.is_weight
        )
        if weights:
            yield f"  {when} weights {weights}"


def _format_weight_change(change: Change) -> str:
    """Format a weight change, omitting the name prefix that all pods share."""
    pod = change.field.rpartition("-")[2]
    return f"{pod} {_format_value(change.before)} -> {_format_value(change.after)}"


def _format_latency_columns(results: DemoResults, phases: Iterable[str]) -> str:
    spreads = [results.latency_stats(side, phases) for side in scenario.SIDES]
    times = ([format_latency(getattr(spread, name)) for spread in spreads] for name in ("p50", "p95", "p99"))
    return f"{spreads[-1].count:>8}   " + "   ".join(" |".join(f"{each:>7}" for each in row) for row in times)


def _format_value(value: float | str | None) -> str:
    if value is None:
        return "none"
    return f"{value:.3g}" if isinstance(value, float) else str(value)


def _wrap_text(text: str, width: int = 118) -> Iterator[str]:
    line = ""
    for word in text.split():
        if line and len(line) + 1 + len(word) > width:
            yield line
            line = word
        else:
            line = f"{line} {word}".strip()
    yield line
