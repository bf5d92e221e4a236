"""The demo's progress display: a live table on a terminal, otherwise a plain line every few seconds."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from lab.demo import scenario
from lab.demo.environment import DemoEnvironment
from lab.demo.results import Change, DemoResults, LatencyStats
from lab.demo.summary import format_change, format_latency
from lab.load import GATEWAY, Phase

WINDOW_SECONDS = 5.0
PLAIN_EVERY_SECONDS = 4.0
LAST_CHANGES = 6


@dataclass(frozen=True, slots=True)
class ServerRow:
    """One server's table row. `sides` holds its recent requests/s and mean latency under each load balancer."""

    name: str
    speed: float
    slowed: bool
    weight: float | None
    state: str
    sides: tuple[tuple[float, float | None], ...]


@dataclass(frozen=True, slots=True)
class DisplaySnapshot:
    """A snapshot of everything that the display shows."""

    phase: Phase
    elapsed: float
    total: float
    rows: tuple[ServerRow, ...]
    limit: int | None
    hpa: dict[str, Any] | None
    spreads: dict[str, LatencyStats]
    changes: tuple[Change, ...]


def take_snapshot(
    environment: DemoEnvironment, results: DemoResults, *, phase: Phase, elapsed: float, total: float, slowed: str
) -> DisplaySnapshot:
    """Take a snapshot of the ranking, the concurrency limit, the HPA and the latencies."""
    ranking = environment.ranking() or {}
    by_instance = {row["instance"]: row for row in ranking.get("endpoints", ())}
    since = elapsed - WINDOW_SECONDS
    fleets = {GATEWAY: environment.fleet, **environment.baseline_fleets}
    twins = [{server.name: server.endpoint for server in fleets[side].servers()} for side in scenario.SIDES]
    rows = []
    for server in environment.fleet.servers():
        published = by_instance.get(server.name, {})
        served = [results.endpoint_stats(endpoints.get(server.name, ""), since) for endpoints in twins]
        rows.append(
            ServerRow(
                name=server.name,
                speed=server.spec.speed,
                slowed=server.name == slowed,
                weight=published.get("weight"),
                state=published.get("state", "unknown"),
                sides=tuple((count / WINDOW_SECONDS, mean) for count, mean in served),
            )
        )
    return DisplaySnapshot(
        phase=phase,
        elapsed=elapsed,
        total=total,
        rows=tuple(rows),
        limit=environment.limit(),
        hpa=environment.hpa(),
        spreads={side: results.latency_stats(side, [phase.name]) for side in scenario.SIDES},
        changes=tuple(change for change in results.changes if not change.is_weight)[-LAST_CHANGES:],
    )


class View:
    """Renders snapshots and messages to the console."""

    def __init__(self, console: Console) -> None:
        self.console = console
        self._live: Live | None = None
        self._next_plain = 0.0

    @contextlib.contextmanager
    def live_display(self) -> Iterator[None]:
        """Show the live table for the duration of the block, if the console is a terminal."""
        if not self.console.is_terminal:
            yield
            return
        with Live(console=self.console, auto_refresh=False, transient=True) as live:
            self._live = live
            try:
                yield
            finally:
                self._live = None

    def print_line(self, text: str) -> None:
        """Print a permanent line of text."""
        self.console.print(text, highlight=False, markup=False, soft_wrap=True)

    def show(self, snapshot: DisplaySnapshot) -> None:
        """Refresh the live table or, without a terminal, print a progress line every few seconds."""
        if self._live is not None:
            self._live.update(_render_tables(snapshot), refresh=True)
        elif snapshot.elapsed >= self._next_plain:
            self._next_plain = snapshot.elapsed + PLAIN_EVERY_SECONDS
            self.print_line(format_progress_line(snapshot))


def format_progress_line(snapshot: DisplaySnapshot) -> str:
    """Format a snapshot as a single line."""
    weights = " ".join("-" if row.weight is None else f"{row.weight:.2f}" for row in snapshot.rows)
    p99 = ", ".join(f"{side} {format_latency(spread.p99)}" for side, spread in snapshot.spreads.items())
    return (
        f"{snapshot.elapsed:3.0f}s {snapshot.phase.name:<11} weights {weights}  "
        f"{_format_limit_and_hpa(snapshot)}  p99 {p99}"
    )


def _format_limit_and_hpa(snapshot: DisplaySnapshot) -> str:
    limit = "none" if snapshot.limit is None else str(snapshot.limit)
    hpa = "none"
    if snapshot.hpa is not None:
        spec, status = snapshot.hpa["spec"], snapshot.hpa.get("status", {})
        bounds = f"{spec.get('minReplicas', 1)}-{spec['maxReplicas']}"
        hpa = f"{bounds}, {status.get('currentReplicas', 0)} running"
    return f"limit {limit}  HPA {hpa}"


def _render_tables(snapshot: DisplaySnapshot) -> Group:
    title = (
        f"{snapshot.elapsed:.0f} of {snapshot.total:.0f} s: "
        f"{snapshot.phase.name}, {snapshot.phase.rate:.0f} requests/s to each side"
    )
    servers = Table(title=title, title_justify="left", expand=False)
    servers.add_column("model server")
    for name in ("speed", "weight", *(f"{side}\n/s    mean" for side in scenario.SIDES)):
        servers.add_column(name, justify="right")
    servers.add_column("state")
    for row in snapshot.rows:
        servers.add_row(
            row.name,
            f"{row.speed:g}" + (" ÷ 4" if row.slowed else ""),
            "-" if row.weight is None else f"{row.weight:.3f}",
            *(f"{rate:.1f} {format_latency(mean):>7}" for rate, mean in row.sides),
            row.state,
            style="yellow" if row.slowed else "",
        )
    sides = Table(expand=False)
    sides.add_column("in this phase")
    for name in ("requests", "p50", "p95", "p99"):
        sides.add_column(name, justify="right")
    for side, spread in snapshot.spreads.items():
        sides.add_row(
            side, str(spread.count), format_latency(spread.p50), format_latency(spread.p95), format_latency(spread.p99)
        )
    changes = [
        Text(format_change(change), style="cyan", overflow="ellipsis", no_wrap=True) for change in snapshot.changes
    ]
    return Group(servers, Text(_format_limit_and_hpa(snapshot)), sides, *changes)
