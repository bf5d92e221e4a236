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
from lab.demo.environment import Stage
from lab.demo.results import Change, Spread, Tally
from lab.demo.summary import change_line, seconds
from lab.load import GATEWAY, Phase

WINDOW_SECONDS = 5.0
PLAIN_EVERY_SECONDS = 4.0
LAST_CHANGES = 6


@dataclass(frozen=True, slots=True)
class Row:
    """One server's table row. `sides` holds its recent requests/s and mean latency under each load balancer."""

    name: str
    speed: float
    slowed: bool
    weight: float | None
    state: str
    sides: tuple[tuple[float, float | None], ...]


@dataclass(frozen=True, slots=True)
class Moment:
    """A snapshot of everything that the display shows."""

    phase: Phase
    elapsed: float
    total: float
    rows: tuple[Row, ...]
    limit: int | None
    hpa: dict[str, Any] | None
    spreads: dict[str, Spread]
    changes: tuple[Change, ...]


def observe(stage: Stage, tally: Tally, *, phase: Phase, elapsed: float, total: float, slowed: str) -> Moment:
    """Take a snapshot of the ranking, the concurrency limit, the HPA and the latencies."""
    ranking = stage.ranking() or {}
    by_instance = {row["instance"]: row for row in ranking.get("endpoints", ())}
    since = elapsed - WINDOW_SECONDS
    fleets = {GATEWAY: stage.fleet, **stage.twins}
    twins = [{server.name: server.endpoint for server in fleets[side].servers()} for side in scenario.SIDES]
    rows = []
    for server in stage.fleet.servers():
        published = by_instance.get(server.name, {})
        served = [tally.at(endpoints.get(server.name, ""), since) for endpoints in twins]
        rows.append(
            Row(
                name=server.name,
                speed=server.make.speed,
                slowed=server.name == slowed,
                weight=published.get("weight"),
                state=published.get("state", "unknown"),
                sides=tuple((count / WINDOW_SECONDS, mean) for count, mean in served),
            )
        )
    return Moment(
        phase=phase,
        elapsed=elapsed,
        total=total,
        rows=tuple(rows),
        limit=stage.limit(),
        hpa=stage.hpa(),
        spreads={side: tally.spread(side, [phase.name]) for side in scenario.SIDES},
        changes=tuple(change for change in tally.changes if not change.is_weight)[-LAST_CHANGES:],
    )


class View:
    """Renders snapshots and messages to the console."""

    def __init__(self, console: Console) -> None:
        self.console = console
        self._live: Live | None = None
        self._next_plain = 0.0

    @contextlib.contextmanager
    def playing(self) -> Iterator[None]:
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

    def say(self, text: str) -> None:
        """Print a permanent line of text."""
        self.console.print(text, highlight=False, markup=False, soft_wrap=True)

    def show(self, moment: Moment) -> None:
        """Refresh the live table or, without a terminal, print a progress line every few seconds."""
        if self._live is not None:
            self._live.update(_screen(moment), refresh=True)
        elif moment.elapsed >= self._next_plain:
            self._next_plain = moment.elapsed + PLAIN_EVERY_SECONDS
            self.say(plain(moment))


def plain(moment: Moment) -> str:
    """Format a snapshot as a single line."""
    weights = " ".join("-" if row.weight is None else f"{row.weight:.2f}" for row in moment.rows)
    p99 = ", ".join(f"{side} {seconds(spread.p99)}" for side, spread in moment.spreads.items())
    return f"{moment.elapsed:3.0f}s {moment.phase.name:<11} weights {weights}  {_knobs(moment)}  p99 {p99}"


def _knobs(moment: Moment) -> str:
    limit = "none" if moment.limit is None else str(moment.limit)
    hpa = "none"
    if moment.hpa is not None:
        spec, status = moment.hpa["spec"], moment.hpa.get("status", {})
        bounds = f"{spec.get('minReplicas', 1)}-{spec['maxReplicas']}"
        hpa = f"{bounds}, {status.get('currentReplicas', 0)} running"
    return f"limit {limit}  HPA {hpa}"


def _screen(moment: Moment) -> Group:
    title = (
        f"{moment.elapsed:.0f} of {moment.total:.0f} s: "
        f"{moment.phase.name}, {moment.phase.rate:.0f} requests/s to each side"
    )
    servers = Table(title=title, title_justify="left", expand=False)
    servers.add_column("model server")
    for name in ("speed", "weight", *(f"{side}\n/s    mean" for side in scenario.SIDES)):
        servers.add_column(name, justify="right")
    servers.add_column("state")
    for row in moment.rows:
        servers.add_row(
            row.name,
            f"{row.speed:g}" + (" ÷ 4" if row.slowed else ""),
            "-" if row.weight is None else f"{row.weight:.3f}",
            *(f"{rate:.1f} {seconds(mean):>7}" for rate, mean in row.sides),
            row.state,
            style="yellow" if row.slowed else "",
        )
    sides = Table(expand=False)
    sides.add_column("in this phase")
    for name in ("requests", "p50", "p95", "p99"):
        sides.add_column(name, justify="right")
    for side, spread in moment.spreads.items():
        sides.add_row(side, str(spread.count), seconds(spread.p50), seconds(spread.p95), seconds(spread.p99))
    changes = [Text(change_line(change), style="cyan", overflow="ellipsis", no_wrap=True) for change in moment.changes]
    return Group(servers, Text(_knobs(moment)), sides, *changes)
