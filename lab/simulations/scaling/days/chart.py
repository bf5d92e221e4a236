"""Draw the replicas of one day as an SVG. It has its own background, so that it reads on light and dark pages."""

from collections.abc import Iterator, Mapping, Sequence
from html import escape
from math import ceil
from typing import NamedTuple

from lab.simulations.scaling.days.scenes import CONSTANT, Day
from lab.simulations.scaling.scene import HOUR, Result
from lab.simulations.scaling.service import SYNC_SECONDS

WIDTH, HEIGHT = 800, 400
LEFT, RIGHT, TOP, BOTTOM = 44, 776, 96, 344
LEGEND_COLUMN_WIDTH = 200
MAX_AXIS_STEPS = 8
NEED_POINTS = 288
NEED_COLOUR = "#d9dee4"
LINES = {
    "trimtab": ("Trimtab", 'stroke="#0072b2" stroke-width="2.4"'),
    "keda-equal": ("KEDA at equal misses", 'stroke="#d55e00" stroke-width="1.2"'),
    "fixed-equal": ("Smallest such fixed fleet", 'stroke="#444" stroke-width="1.4" stroke-dasharray="6 4"'),
}
CREDITS = {
    "servegen_": "Alibaba ServeGen, Apache License 2.0",
    "nab_": "Numenta Anomaly Benchmark, MIT License",
}
"""The sources of the public traces, by the start of the file's name."""


class _Axes(NamedTuple):
    ticks: int
    max_replicas: float

    def x(self, tick: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * tick / self.ticks, 1)

    def y(self, replicas: float) -> int:
        return round(BOTTOM - (BOTTOM - TOP) * replicas / self.max_replicas)


def draw_day(day: Day, needed_replicas: Sequence[float], results: Mapping[str, Result]) -> str:
    """Return a chart of the need, and of each scaler of `LINES` that has a result."""
    shown = {name: results[name] for name in LINES if name in results}
    peak = max([day.peak_replicas, *(max(result.replicas) for result in shown.values())])
    axes = _Axes(len(needed_replicas), peak + 0.5)
    route = "behind" if day.has_gateway else "without"
    title = f"Simulated replicas of {day.kind.removeprefix('slow-').upper()} servers, {route} the gateway"
    elements = [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" role="img" '
            'font-family="Helvetica,Arial,sans-serif" font-size="12" fill="#222">'
        ),
        f"<title>{title}</title>",
        f'<rect width="{WIDTH}" height="{HEIGHT}" rx="6" fill="#fff"/>',
        f'<text x="{LEFT}" y="28" font-size="16" font-weight="bold">{title}</text>',
        _draw_need(axes, needed_replicas),
        *_draw_axes(axes),
        *(_draw_steps(axes, result.replicas, LINES[name][1]) for name, result in shown.items()),
        *_draw_legend(shown),
        _text(LEFT, HEIGHT - 12, _describe_traffic(day)),
        "</svg>\n",
    ]
    return "\n".join(elements)


def _describe_traffic(day: Day) -> str:
    if day.trace == CONSTANT:
        return "Traffic: random arrivals at a constant rate."
    credit = next((f" ({source})" for prefix, source in CREDITS.items() if day.trace.startswith(prefix)), "")
    source = f"day {day.number} of {day.trace}{credit}"
    return f"From the trough of {source}, with a peak of {day.peak_replicas} replicas."


def _draw_need(axes: _Axes, needed: Sequence[float]) -> str:
    ticks = range(0, len(needed), ceil(len(needed) / NEED_POINTS))
    points = " ".join(f"{axes.x(tick):.0f},{axes.y(needed[tick])}" for tick in ticks)
    return f'<path d="M{LEFT},{BOTTOM} {points}H{RIGHT}V{BOTTOM}z" fill="{NEED_COLOUR}"/>'


def _draw_axes(axes: _Axes) -> Iterator[str]:
    for replicas in range(0, ceil(axes.max_replicas), ceil(axes.max_replicas / MAX_AXIS_STEPS)):
        yield f'<path d="M{LEFT},{axes.y(replicas)}H{RIGHT}" stroke="#000" stroke-opacity=".1"/>'
        yield _text(LEFT - 8, axes.y(replicas) + 4, str(replicas), "end")
    hours = axes.ticks * SYNC_SECONDS / HOUR
    for hour in range(0, int(hours) + 1, ceil(hours / MAX_AXIS_STEPS)):
        yield _text(axes.x(hour * HOUR / SYNC_SECONDS), BOTTOM + 18, f"{hour} h", "middle")


def _draw_steps(axes: _Axes, replicas: Sequence[int], style: str) -> str:
    changes = (tick for tick in range(1, len(replicas)) if replicas[tick] != replicas[tick - 1])
    steps = "".join(f"H{axes.x(tick):g}V{axes.y(replicas[tick])}" for tick in changes)
    return f'<path d="M{LEFT},{axes.y(replicas[0])}{steps}H{RIGHT}" fill="none" {style}/>'


def _draw_legend(results: Mapping[str, Result]) -> Iterator[str]:
    entries = [
        (*LINES[name], f"{result.hours:.0f} hours, {100.0 * result.miss_ratio:.1f} % late")
        for name, result in results.items()
    ]
    entries.append(("Needed replicas", f'stroke="{NEED_COLOUR}" stroke-width="12"', "load / capacity"))
    for column, (label, style, detail) in enumerate(entries):
        x = LEFT + column * LEGEND_COLUMN_WIDTH
        yield f'<path d="M{x},54h26" {style}/>'
        yield _text(x + 32, 58, label)
        yield _text(x + 32, 74, detail)


def _text(x: float, y: float, content: str, anchor: str = "start") -> str:
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}">{escape(content)}</text>'
