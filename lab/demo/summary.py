"""The demo's summary: the latency comparison, the controller's decisions, and the pass/fail checks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import groupby
from typing import Any

from lab.demo import scenario
from lab.demo.results import Change, Tally
from lab.load import GATEWAY, ROUND_ROBIN, Phase

LATE_SECONDS = 0.02
"""Above this p99 send delay, the load generator itself distorts the measured latencies."""
COMPARED = (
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


def checks(tally: Tally) -> list[Check]:
    """Evaluate the checks that determine the demo's exit status."""
    trimtab, in_turn = (tally.spread(side, scenario.JUDGED).p99 for side in (GATEWAY, ROUND_ROBIN))
    limits = [change for change in tally.changes if change.moves_limit]
    bounds = [change for change in tally.changes if change.moves_bounds]
    unexplained = [change for change in tally.changes if not change.reason]
    better = trimtab is not None and in_turn is not None and trimtab < in_turn
    return [
        Check("Trimtab's p99 is below round robin's", better, f"{seconds(trimtab)} against {seconds(in_turn)}"),
        Check("the limit changed at least once", bool(limits), f"{len(limits)} changes"),
        Check("the HPA's bounds changed at least once", bool(bounds), f"{len(bounds)} changes"),
        Check("every change has its reason", not unexplained, f"{len(tally.changes)} changes"),
    ]


def as_json(tally: Tally, phases: Sequence[Phase], kubernetes: str) -> dict[str, Any]:
    """Build the JSON summary. Times are in seconds, and `at` is relative to the start of the load."""
    by_phase = [
        {
            "phase": phase.name,
            "seconds": phase.seconds,
            "rate": phase.rate,
            "judged": phase.name in scenario.JUDGED,
            **{side: asdict(tally.spread(side, [phase.name])) for side in scenario.SIDES},
        }
        for phase in phases
    ]
    overall = {
        side: {
            **asdict(tally.spread(side, scenario.JUDGED)),
            "failed": tally.failed(side, scenario.JUDGED),
            "unfinished": tally.unfinished(side),
        }
        for side in scenario.SIDES
    }
    return {
        "compared": COMPARED,
        "kubernetes": kubernetes,
        "phases": by_phase,
        "overall": overall,
        "decisions": [{**asdict(change), "at": tally.since_start(change.at)} for change in tally.changes],
        "load": {"cpu": tally.load_cpu, "late": asdict(tally.late())},
        "checks": [asdict(check) for check in checks(tally)],
        "ok": all(check.ok for check in checks(tally)),
    }


def lines(tally: Tally, phases: Sequence[Phase], kubernetes: str) -> Iterator[str]:
    """Yield the lines of the human-readable summary."""
    yield "Decisions that changed something"
    yield from _decisions(tally)
    yield ""
    yield f"Response times ({' | '.join(scenario.SIDES)})"
    yield f"  {'phase':<12} {'requests':>8}   {'p50':>25}   {'p95':>25}   {'p99':>25}"
    for phase in phases:
        note = "" if phase.name in scenario.JUDGED else "   (not judged)"
        yield f"  {phase.name:<12} {_columns(tally, [phase.name])}{note}"
    yield f"  {'all judged':<12} {_columns(tally, scenario.JUDGED)}"
    for side in scenario.SIDES:
        yield f"  {side}: {tally.failed(side, scenario.JUDGED)} failed, {tally.unfinished(side)} unanswered at the end"
    yield ""
    yield from _wrapped(COMPARED)
    late = tally.late()
    cpu = "unknown" if tally.load_cpu is None else f"{tally.load_cpu:.0%} of a core"
    yield f"Load generator: {cpu}, requests sent late by {seconds(late.p99)} at p99. Kubernetes: {kubernetes}."
    if late.p99 is not None and late.p99 > LATE_SECONDS:
        yield (
            f"CAUTION: that is more than {LATE_SECONDS * 1000:.0f} ms: "
            "this machine was too busy to trust the small differences."
        )
    yield ""
    for check in checks(tally):
        yield f"{'ok  ' if check.ok else 'FAIL'} {check.name}: {check.value}"


def seconds(value: float | None) -> str:
    """Format a latency compactly, in milliseconds or seconds."""
    if value is None:
        return "-"
    return f"{value * 1000:.0f} ms" if value < 1 else f"{value:.2f} s"


def change_line(change: Change) -> str:
    """Format a change as `field before -> after (reason)`."""
    return f"{change.field} {_number(change.before)} -> {_number(change.after)} ({change.reason})"


def _decisions(tally: Tally) -> Iterator[str]:
    for at, group in groupby(tally.changes, key=lambda change: tally.since_start(change.at)):
        together = list(group)
        when = "      " if at is None else f"{at:+5.0f}s"
        for change in together:
            if not change.is_weight:
                yield f"  {when} {change_line(change)}"
        weights = ", ".join(f"{_short(change)} ({change.reason})" for change in together if change.is_weight)
        if weights:
            yield f"  {when} weights {weights}"


def _short(change: Change) -> str:
    """Format a weight change, omitting the name prefix that all pods share."""
    pod = change.field.rpartition("-")[2]
    return f"{pod} {_number(change.before)} -> {_number(change.after)}"


def _columns(tally: Tally, phases: Iterable[str]) -> str:
    spreads = [tally.spread(side, phases) for side in scenario.SIDES]
    times = ([seconds(getattr(spread, name)) for spread in spreads] for name in ("p50", "p95", "p99"))
    return f"{spreads[-1].count:>8}   " + "   ".join(" |".join(f"{each:>7}" for each in row) for row in times)


def _number(value: float | str | None) -> str:
    if value is None:
        return "none"
    return f"{value:.3g}" if isinstance(value, float) else str(value)


def _wrapped(text: str, width: int = 118) -> Iterator[str]:
    line = ""
    for word in text.split():
        if line and len(line) + 1 + len(word) > width:
            yield line
            line = word
        else:
            line = f"{line} {word}".strip()
    yield line
