"""Format the results as text. This module is pure."""

from collections.abc import Sequence

from trimtab_gateway.commands.compare.verdict import MIN_PAIRS, UNCLEAR, Row, Summary

HEADINGS = ("workload", "rounds", "failed", "latency s", "p95 s", "TTFT s", "req/s", "cached", "verdict")
FEW_ROUNDS = 6
"""With fewer, even a large difference is often unclear."""


def format_report(rows: Sequence[Row]) -> str:
    """Return the table, and notes on failures and on rows that need more time."""
    if not rows:
        return "No results: no workload completed a round on both sides."
    table = [HEADINGS, *map(_format_cells, rows)]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    lines = ["Each cell is Trimtab / direct. The verdict is about Trimtab's mean latency."]
    lines += ["  ".join(map(str.ljust, cells, widths, strict=False)).rstrip() for cells in table]
    for row in rows:
        for side, summary in (("trimtab", row.trimtab), ("direct", row.direct)):
            if reasons := ", ".join(f"{reason} ({count})" for reason, count in summary.failure_reasons.items()):
                lines.append(f"{row.workload}, {side}: {summary.failures} of {summary.requests} failed: {reasons}")
    if any(row.verdict == UNCLEAR and row.rounds < FEW_ROUNDS for row in rows):
        lines.append(f"Under {FEW_ROUNDS} rounds rarely show a difference; raise --duration, or add to any --requests.")
    return "\n".join(lines)


def _format_cells(row: Row) -> tuple[str, ...]:
    figures = zip(_format_figures(row.trimtab), _format_figures(row.direct), strict=True)
    verdict = "too few rounds" if row.rounds < MIN_PAIRS else row.verdict
    if row.more_failures:
        verdict += f"; {row.more_failures} fails more"
    return (row.workload, str(row.rounds), *map(" / ".join, figures), verdict)


def _format_figures(side: Summary) -> list[str]:
    numbers = (side.mean_latency_seconds, side.p95_latency_seconds, side.mean_ttft_seconds, side.requests_per_second)
    cached = "-" if side.cached_token_share is None else f"{side.cached_token_share:.0%}"
    return [str(side.failures), *map(_format_number, numbers), cached]


def _format_number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.0f}" if value >= 99.95 else f"{value:#.3g}"
