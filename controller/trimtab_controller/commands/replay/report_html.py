"""`trimtab replay --html`: a self-contained HTML report of the backtests, styled like the dashboard."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from functools import cache
from importlib.resources import files
from itertools import accumulate
from math import isnan
from typing import NamedTuple

from tornado.template import Template

from trimtab_controller.commands.replay.report import comparison_table, conclusions, describe_period
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.backtest import MINUTES_PER_DAY, BacktestResult
from trimtab_controller.replay.timeline import Timeline

CHART_WIDTH = 960
CHART_HEIGHT = 200
MARGIN_LEFT = 34
MARGIN_TOP = 20
MARGIN_BOTTOM = 24
TARGET_POINTS = 460
"""The number of points to which a line is downsampled. More would not be visible."""
PRINT_CSS = "@media print { header { position: static } details > * { display: block } .panel { break-inside: avoid } }"
CHART_CSS = (
    ".wide svg { aspect-ratio: auto } "
    "@media (max-width: 600px) { .wide svg text { font-size: 26px } } "
    "details summary { cursor: pointer; padding: .3rem 0 }"
)

Scale = Callable[[float], float]
"""A conversion from a minute or a value to an SVG coordinate."""


class Line(NamedTuple):
    """A chart line: its name, its class in page.css, and its value in each minute."""

    name: str
    css_class: str
    values: Sequence[float | None]


class Label(NamedTuple):
    """An axis label at a position in SVG coordinates."""

    x: float
    y: float
    text: str


class Chart(NamedTuple):
    """A chart that is ready to be drawn. `paths` holds each line with its SVG path data."""

    title: str
    legend: str
    paths: Sequence[tuple[Line, str]]
    labels: Sequence[Label]


def render_page(services: Iterable[str]) -> str:
    """Wrap the services' HTML sections, from `render_service`, in a complete page with inline styles."""
    dashboard_css = files("trimtab_controller.report").joinpath("page", "page.css").read_text(encoding="utf-8")
    style = dashboard_css + CHART_CSS + PRINT_CSS
    return _load_template("page.html").generate(style=style, services=services).decode()


def render_service(result: BacktestResult, gpu_hour: float | None) -> str:
    """Render one service's backtest as HTML: the conclusions, comparison table, charts and bound changes."""
    conclusion, *caveats = conclusions(result, gpu_hour)
    header, rows = comparison_table(result)
    html = _load_template("service.html", compact=True).generate(
        policy=result.policy,
        period=describe_period(result),
        conclusion=conclusion,
        caveats=caveats,
        header=header,
        rows=rows,
        charts=_build_charts(result),
        chart_width=CHART_WIDTH,
        chart_height=CHART_HEIGHT,
        changes_by_day=_group_changes_by_day(result.moves),
    )
    return html.decode()


@cache
def _load_template(name: str, *, compact: bool = False) -> Template:
    """Compile a bundled template with HTML auto-escaping. `compact` removes its line breaks and indentation."""
    source = files(__package__).joinpath("templates", name).read_text(encoding="utf-8")
    if compact:
        source = re.sub(r"\n\s*", "", source)
    return Template(source, name=name, autoescape="xhtml_escape", whitespace="all")


def _group_changes_by_day(changes: Iterable[tuple[float, str]]) -> dict[str, list[tuple[str, str]]]:
    """Group (Unix time, description) pairs by UTC date, formatting each time as `HH:MM`."""
    by_day: dict[str, list[tuple[str, str]]] = {}
    for at, description in changes:
        by_day.setdefault(_format_utc(at, "%Y-%m-%d"), []).append((_format_utc(at, "%H:%M"), description))
    return by_day


def _build_charts(result: BacktestResult) -> Iterator[Chart]:
    """Yield the charts of load, replicas and, if any run has them, cumulative SLO violation minutes."""
    history = result.history
    actual = result.runs["ran"]
    replicas = [Line("what ran", "second", actual.replicas)]
    violations = [Line("what ran", "second", _cumulative_sums(actual.over))]
    if (simulated := result.runs.get("policy")) is not None:
        replicas.append(Line("with this policy", "main", simulated.replicas))
        violations.append(Line("with this policy", "odd", _cumulative_sums(simulated.over)))
    yield _lay_out_chart("Requests per second", history, [Line("load", "main", history.load)])
    yield _lay_out_chart("Replicas", history, replicas)
    if any(run.minutes_over for run in result.runs.values()):
        yield _lay_out_chart("Minutes over the SLO, in all", history, violations)


def _lay_out_chart(title: str, history: Timeline, lines: Sequence[Line]) -> Chart:
    """Scale per-minute lines to the chart's area, and compute their SVG paths, the axis labels and the legend."""
    peak = max([1.0, *(value for line in lines for value in _known_values(line.values))])

    def x(minute: float) -> float:
        """Convert a minute's index to its horizontal position."""
        return MARGIN_LEFT + (CHART_WIDTH - MARGIN_LEFT) * minute / max(len(history) - 1, 1)

    def y(value: float) -> float:
        """Convert a value to its vertical position."""
        return MARGIN_TOP + (CHART_HEIGHT - MARGIN_BOTTOM - MARGIN_TOP) * (1.0 - value / peak)

    paths = [(line, _svg_path(line.values, x, y)) for line in lines]
    value_labels = [Label(0, y(value) + 4, f"{value:.3g}") for value in (0.0, peak / 2.0, peak)]
    legend = "; ".join(f"{'dashed' if line.css_class == 'second' else 'solid'}: {line.name}" for line in lines)
    return Chart(title, legend if len(lines) > 1 else "", paths, [*value_labels, *_time_labels(history, x)])


def _time_labels(history: Timeline, x: Scale) -> Iterator[Label]:
    """Yield the time axis labels: about ten dates, or one time every four hours for a history of up to a day."""
    if len(history) > MINUTES_PER_DAY:
        step_minutes = max(1, round(len(history) / MINUTES_PER_DAY / 10)) * MINUTES_PER_DAY
        pattern = "%d %b"
    else:
        step_minutes = 240
        pattern = "%H:%M"
    first = -(history.begins // MINUTE) % step_minutes
    for minute in range(first, len(history), step_minutes):
        if x(minute) < CHART_WIDTH - 40:  # the text must fit before the right edge
            yield Label(x(minute), CHART_HEIGHT - 4, _format_utc(history.begins + MINUTE * minute, pattern))


def _svg_path(values: Sequence[float | None], x: Scale, y: Scale) -> str:
    """Build SVG path data for a series, downsampled to each bucket's maximum. Missing values break the line."""
    bucket_size = max(1, len(values) // TARGET_POINTS)
    path = ""
    command = "M"
    for first in range(0, len(values), bucket_size):
        bucket = _known_values(values[first : first + bucket_size])
        if bucket:
            path += f"{command}{x(first):.1f} {y(max(bucket)):.1f}"
        command = "L" if bucket else "M"
    return path


def _known_values(values: Iterable[float | None]) -> list[float]:
    """Return the values that are neither None nor NaN."""
    return [value for value in values if value is not None and not isnan(value)]


def _cumulative_sums(values: Iterable[float | None]) -> list[float]:
    """Return the running total of a series, counting None as zero."""
    return list(accumulate(value or 0.0 for value in values))


def _format_utc(at: float, pattern: str) -> str:
    """Format a Unix time in UTC with a `strftime` pattern."""
    return datetime.fromtimestamp(at, UTC).strftime(pattern)
