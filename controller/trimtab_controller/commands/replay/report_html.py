"""`trimtab replay --html`: a self-contained HTML report of the backtests, styled like the dashboard."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from html import escape
from importlib.resources import files
from itertools import groupby
from math import isnan

from trimtab_controller.commands.replay.report import comparison_table, conclusions, describe_period
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.backtest import BacktestResult
from trimtab_controller.replay.timeline import Timeline

CHART_WIDTH, CHART_HEIGHT, MARGIN_LEFT, MARGIN_TOP, MARGIN_BOTTOM = 960, 200, 34, 20, 24
TARGET_POINTS = 460
"""The number of points to which a line is downsampled. More would not be visible."""
PRINT_CSS = "@media print { header { position: static } details > * { display: block } .panel { break-inside: avoid } }"
CHART_CSS = ".wide svg { aspect-ratio: auto } @media (max-width: 600px) { .wide svg text { font-size: 26px } } details summary { cursor: pointer; padding: .3rem 0 }"
Line = tuple[str, str, Sequence[float | None]]
"""A chart line: its name, its class in page.css, and its value in each minute."""


def render_page(services: Iterable[str]) -> str:
    """Wrap the services' HTML sections in a complete page with inline styles."""
    style = files("trimtab_controller.report").joinpath("page", "page.css").read_text(encoding="utf-8")
    return f"""\
<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>Trimtab: replay</title>
<style>{style}{CHART_CSS}{PRINT_CSS}</style>
</head>
<body>
<header><span class="name">Trimtab</span><span id="age">replay: nothing was changed</span></header>
<main class="stack">{"".join(services)}</main>
</body>
</html>
"""


def render_service(result: BacktestResult, gpu_hour: float | None) -> str:
    """Render one service's backtest as HTML: the conclusions, comparison table, charts and bound changes."""
    return "".join(_parts(result, gpu_hour))


def _parts(result: BacktestResult, gpu_hour: float | None) -> Iterator[str]:
    conclusion, *doubts = conclusions(result, gpu_hour)
    header, rows = comparison_table(result)
    yield f"<h1>{escape(result.policy)}</h1><p class=soft>{escape(describe_period(result))}</p>"
    yield f"<section class=panel><h2>{escape(conclusion)}</h2>"
    yield f"<div class=scroll><table><thead><tr>{''.join(f'<th>{escape(cell)}</th>' for cell in header)}</tr></thead><tbody>"
    for row in rows:
        cells = (f'<td data-head="{escape(name)}">{escape(cell)}</td>' for name, cell in zip(header, row, strict=True))
        yield f"<tr>{''.join(cells)}</tr>"
    yield "</tbody></table></div>"
    yield f"<ul class=notes>{''.join(f'<li class=soft>{escape(doubt)}</li>' for doubt in doubts)}</ul></section>"
    history, runs = result.history, result.runs
    ours = runs.get("policy")
    yield _chart("Requests per second", history, [("load", "main", history.load)])
    lines: list[Line] = [("what ran", "second", runs["ran"].replicas)]
    yield _chart("Replicas", history, lines if ours is None else [*lines, ("with this policy", "main", ours.replicas)])
    lines = [("what ran", "second", runs["ran"].over)]
    lines += [] if ours is None else [("with this policy", "odd", ours.over)]
    if any(run.minutes_over for run in runs.values()):
        yield _chart(
            "Minutes over the SLO, in all",
            history,
            [(name, kind, _cumulative_sums(over)) for name, kind, over in lines],
        )
    yield from _moves(result)


def _moves(result: BacktestResult) -> Iterator[str]:
    if not result.moves:
        return
    yield "<section class=panel><h2>What the policy would have moved, and why</h2>"
    for day, moves in groupby(result.moves, lambda move: _format_utc(move[0], "%Y-%m-%d")):
        rows = [f"<tr><td>{_format_utc(at, '%H:%M')}</td><td class=long>{escape(why)}</td></tr>" for at, why in moves]
        yield f"<details><summary>{day}: {len(rows)}</summary><table><tbody>{''.join(rows)}</tbody></table></details>"
    yield "</section>"


def _chart(title: str, history: Timeline, lines: Sequence[Line]) -> str:
    top = max([1.0, *(value for _, _, values in lines for value in values if value is not None and not isnan(value))])
    count = len(history)

    def x(minute: float) -> float:
        return MARGIN_LEFT + (CHART_WIDTH - MARGIN_LEFT) * minute / max(count - 1, 1)

    def y(value: float) -> float:
        return MARGIN_TOP + (CHART_HEIGHT - MARGIN_BOTTOM - MARGIN_TOP) * (1.0 - value / top)

    drawn = [
        f'<path class="{kind}" d="{_svg_path(values, x, y)}"><title>{name}</title></path>'
        for name, kind, values in lines
    ]
    drawn += [f'<text x="0" y="{y(value) + 4:.0f}">{value:.3g}</text>' for value in (0.0, top / 2.0, top)]
    every = max(1, round(count / 1440 / 10)) * 1440 if count > 1440 else 240
    first = -(history.begins // MINUTE) % every
    drawn += [
        f'<text x="{x(minute):.0f}" y="{CHART_HEIGHT - 4}">{_format_utc(history.begins + MINUTE * minute, "%d %b" if count > 1440 else "%H:%M")}</text>'
        for minute in range(first, count, every)
        if x(minute) < CHART_WIDTH - 40
    ]
    names = "; ".join(f"{'dashed' if kind == 'second' else 'solid'}: {name}" for name, kind, _ in lines)
    return (
        f'<section class="panel chart wide"><div class=head><h2>{title}</h2><span class=now>{names if len(lines) > 1 else ""}</span></div>'
        f'<svg viewBox="0 0 {CHART_WIDTH} {CHART_HEIGHT}" role="img" aria-label="{title}">{"".join(drawn)}</svg></section>'
    )


def _svg_path(values: Sequence[float | None], x: Callable[[float], float], y: Callable[[float], float]) -> str:
    """Build SVG path data for a series, downsampled to each bucket's maximum. Missing values break the line."""
    size, text, pen = max(1, len(values) // TARGET_POINTS), "", "M"
    for first in range(0, len(values), size):
        part = [value for value in values[first : first + size] if value is not None and not isnan(value)]
        if part:
            text += f"{pen}{x(first):.1f} {y(max(part)):.1f}"
        pen = "L" if part else "M"
    return text


def _cumulative_sums(over: Sequence[float | None]) -> list[float]:
    """Return the running total of a series, counting None as zero."""
    total, found = 0.0, []
    for one in over:
        total += one or 0.0
        found.append(total)
    return found


def _format_utc(at: float, form: str) -> str:
    """Format a Unix time in UTC with a `strftime` pattern."""
    return datetime.fromtimestamp(at, UTC).strftime(form)
