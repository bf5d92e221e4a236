"""Layout of the line charts in the HTML report of a backtest."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import accumulate
from math import ceil, isnan
from typing import NamedTuple

from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.backtest import BacktestResult
from trimtab_controller.replay.timeline import MINUTES_PER_DAY, Timeline

CHART_WIDTH = 380
CHART_HEIGHT = 170
MARGIN_LEFT = 34
MARGIN_TOP = 10
MARGIN_BOTTOM = 24
MAX_TIME_LABELS = 6
TARGET_POINTS = 340
"""The number of points to which a line is downsampled. More would not be visible."""

type Scale = Callable[[float], float]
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
    width: int = CHART_WIDTH
    height: int = CHART_HEIGHT


def build_charts(result: BacktestResult) -> Iterator[Chart]:
    """Yield the charts of load, replicas and, if any run has them, cumulative SLO violation minutes."""
    history = result.history
    actual = result.runs["ran"]
    replicas = [Line("actual", "second", actual.replicas)]
    violations = [Line("actual", "second", _cumulative_sums(actual.over))]
    if (simulated := result.runs.get("policy")) is not None:
        replicas.append(Line("with this policy", "main", simulated.replicas))
        violations.append(Line("with this policy", "main", _cumulative_sums(simulated.over)))
    yield _lay_out_chart("Requests per second", history, [Line("load", "main", history.load)])
    yield _lay_out_chart("Replicas", history, replicas)
    if any(run.minutes_over for run in result.runs.values()):
        yield _lay_out_chart("SLO violation minutes, cumulative", history, violations)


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
    value_labels = [
        Label(0, y(value) + 4, f"{value:.3g}" if value < 100.0 else f"{value:.0f}") for value in (0.0, peak / 2.0, peak)
    ]
    legend = "; ".join(f"{'dashed' if line.css_class == 'second' else 'solid'}: {line.name}" for line in lines)
    return Chart(title, legend if len(lines) > 1 else "", paths, [*value_labels, *_time_labels(history, x)])


def _time_labels(history: Timeline, x: Scale) -> Iterator[Label]:
    """Yield the time axis labels: a few dates, or times for a history of up to a day."""
    if len(history) > MINUTES_PER_DAY:
        step_minutes = ceil(len(history) / MINUTES_PER_DAY / MAX_TIME_LABELS) * MINUTES_PER_DAY
        pattern = "%d %b"
    else:
        step_minutes = 60 * ceil(len(history) / 60 / MAX_TIME_LABELS)
        pattern = "%H:%M"
    first = (1 - history.begins // MINUTE) % min(step_minutes, MINUTES_PER_DAY)
    for minute in range(first, len(history), step_minutes):
        if x(minute) < CHART_WIDTH - 40:  # the text must fit before the right edge
            yield Label(x(minute), CHART_HEIGHT - 4, format_utc(history.begins + MINUTE * (minute - 1), pattern))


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


def format_utc(at: float, pattern: str) -> str:
    """Format a Unix time in UTC with a `strftime` pattern."""
    return datetime.fromtimestamp(at, UTC).strftime(pattern)
