"""Draw the share of requests within the SLO against the load, as an SVG image."""

import math
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean

from bench.capacity.routers import DYNAMO, ENVOY, SERVE, SMG, VLLM_ROUTER
from bench.capacity.search import TARGET_ATTAINMENT
from lab.simulations.llm_fleets.workloads import WORKLOADS

type Points = Mapping[float, Sequence[float]]
"""The seeds' attainments by load."""

SERIES = {
    ENVOY: ("Envoy least-request", "#8b8b8b", "2 3"),
    SMG: ("smg", "#1a9e74", "8 3 2 3"),
    VLLM_ROUTER: ("vllm-router", "#d9730d", "6 3"),
    DYNAMO: ("Dynamo", "#b35fd1", "12 3"),
    SERVE: ("Trimtab", "#2f81f7", "none"),
}
"""Each router's label, colour and dashes. These colours, like `INK`, can be read on white and on black."""
INK = "#777f89"
TITLES = {"agents": "Coding agents", "chats": "Chats", "system-prompts": "System prompts", "reasoning": "Reasoning"}
COLUMNS = 2
PANEL_WIDTH = 400
PANEL_HEIGHT = 220
PLOT_WIDTH = 330
PLOT_HEIGHT = 145
LEGEND_HEIGHT = 56
MIN_ATTAINMENT = 0.5
"""The bottom of each panel. Lines leave the panel there."""


def draw_chart(curves: Mapping[tuple[str, str, int], Points]) -> str:
    """Draw one panel for each workload and number of instances, from curves by workload, router and instances."""
    panels = dict.fromkeys((workload, instances) for workload, router, instances in curves if router in SERIES)
    width = COLUMNS * PANEL_WIDTH
    height = LEGEND_HEIGHT + math.ceil(len(panels) / COLUMNS) * PANEL_HEIGHT
    title = "Requests within the SLO, by load. A dot is one run, and the dashed level is 95 %."
    style = f'font-family="sans-serif" font-size="12" fill="{INK}"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" role="img" {style}>',
        f'<title>{title}</title><text x="8" y="16" font-size="13">{title}</text>',
    ]
    for index, (label, colour, dashes) in enumerate(reversed(SERIES.values())):
        x = 8 + 140 * index
        parts.append(f'<path d="M{x} 36h30" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"/>')
        parts.append(f'<text x="{x + 36}" y="40">{label}</text>')
    for index, (workload, instances) in enumerate(sorted(panels, key=lambda panel: panel[1])):
        row, column = divmod(index, COLUMNS)
        lines = {router: curves[case] for router in SERIES if (case := (workload, router, instances)) in curves}
        parts.append(
            f'<g transform="translate({column * PANEL_WIDTH + 48} {LEGEND_HEIGHT + row * PANEL_HEIGHT + 26})">'
        )
        parts += [*_draw_panel(workload, instances, lines), "</g>"]
    return "\n".join([*parts, "</svg>\n"])


def _draw_panel(workload: str, instances: int, lines: Mapping[str, Points]) -> Iterator[str]:
    max_load = 1.05 * max(load for points in lines.values() for load in points)

    def x(load: float) -> str:
        return f"{PLOT_WIDTH * load / max_load:.1f}"

    def y(attainment: float) -> str:
        return f"{PLOT_HEIGHT * (1 - attainment) / (1 - MIN_ATTAINMENT):.1f}"

    routers = "1 router" if instances == 1 else f"{instances} routers"
    yield f'<text y="-12" font-weight="bold">{TITLES.get(workload, workload)}, {routers}</text>'
    for percent in range(round(100 * MIN_ATTAINMENT), 101, 10):
        yield f'<path d="M0 {y(percent / 100)}h{PLOT_WIDTH}" stroke="{INK}" opacity="0.25"/>'
        yield f'<text x="-6" y="{y(percent / 100)}" dy="4" text-anchor="end">{percent} %</text>'
    yield f'<path d="M0 {y(TARGET_ATTAINMENT)}h{PLOT_WIDTH}" stroke="{INK}" stroke-dasharray="4 4"/>'
    magnitude = 10 ** math.floor(math.log10(max_load / 6))
    tick = next(factor * magnitude for factor in (1, 2, 5, 10) if max_load / (factor * magnitude) <= 6)
    for load in (tick * number for number in range(int(max_load / tick) + 1)):
        yield f'<text x="{x(load)}" y="{PLOT_HEIGHT + 16}" text-anchor="middle">{load:g}</text>'
    unit = "agents" if WORKLOADS[workload].has_agents else "requests/s"
    yield f'<text x="{PLOT_WIDTH / 2}" y="{PLOT_HEIGHT + 32}" text-anchor="middle">{unit}</text>'
    yield f'<svg y="-4" width="{PLOT_WIDTH}" height="{PLOT_HEIGHT + 4}"><g transform="translate(0 4)">'  # clips
    for router, points in lines.items():
        _, colour, dashes = SERIES[router]
        means = " ".join(f"{x(load)},{y(fmean(points[load]))}" for load in sorted(points))
        yield f'<polyline points="{means}" fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"/>'
        for load, attainments in points.items():
            yield "".join(f'<circle cx="{x(load)}" cy="{y(each)}" r="2" fill="{colour}"/>' for each in attainments)
    yield "</g></svg>"
