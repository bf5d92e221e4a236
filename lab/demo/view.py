"""The demo's progress display: a few lines per phase and, on a terminal, a live table of the servers."""

import contextlib
import textwrap
from collections.abc import Iterator, Mapping, Sequence

from rich.console import Console
from rich.live import Live
from rich.table import Table

from lab.clients.load import Phase
from lab.demo import scenario
from lab.demo.fleets import ServerState
from lab.demo.formatting import format_share
from lab.demo.results import Change

REASON_INDENT = " " * 11
REASON_WIDTH = 90

type FleetStates = Mapping[str, Sequence[ServerState]]
"""The state of the ready servers, by load balancer."""


class View:
    """Writes the demo's progress to a console."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._live: Live | None = None
        self._has_explained_scaling = False

    def print_line(self, text: str) -> None:
        """Print a permanent line of text."""
        self._console.print(text, highlight=False, markup=False, emoji=False, soft_wrap=True)

    def print_event(self, elapsed_seconds: float, text: str) -> None:
        """Print something that happened during a phase."""
        self.print_line(f"  {elapsed_seconds:3.0f} s  {text}")

    def print_phase_start(self, phase: Phase) -> None:
        """Print a phase's heading."""
        description = scenario.DESCRIPTIONS[phase.name]
        self.print_line(f"\n{phase.name} ({phase.seconds:g} s, {phase.rate:g} requests/s): {description}")

    def print_phase_end(self, elapsed_seconds: float, states: FleetStates) -> None:
        """Print the load that each fleet has at the end of a phase."""
        loads = ", ".join(f"{side} {sum(server.in_flight for server in servers)}" for side, servers in states.items())
        replicas = len(states[scenario.TRIMTAB])
        self.print_event(elapsed_seconds, f"{replicas} replicas each; requests in flight at the servers: {loads}")

    def print_changes(self, elapsed_seconds: float, changes: Sequence[Change]) -> None:
        """Print the ejections and raised HPA bounds of one decision, and the reason for the first raise.

        The other changes and reasons are only in the JSON summary.
        """
        for change in changes:
            if change.is_ejection:
                self.print_event(elapsed_seconds, f"Trimtab: {change.field.split()[-1]} {change.reason}")
        raised = [change for change in changes if change.raises_bound]
        if not raised:
            return
        bounds = ", ".join(f"{change.field} {change.before} -> {change.after}" for change in raised)
        self.print_event(elapsed_seconds, f"Trimtab: {bounds}")
        if not self._has_explained_scaling:
            self._has_explained_scaling = True
            self.print_line(textwrap.indent(textwrap.fill(raised[0].reason, REASON_WIDTH), REASON_INDENT))

    @contextlib.contextmanager
    def live_display(self) -> Iterator[None]:
        """Show the live table for the duration of the block, if the console is a terminal."""
        if not self._console.is_terminal:
            yield
            return
        with Live(console=self._console, auto_refresh=False, transient=True) as live:
            self._live = live
            try:
                yield
            finally:
                self._live = None

    def show_servers(self, elapsed_seconds: float, states: FleetStates) -> None:
        """Refresh the live table, if there is one."""
        if self._live is not None:
            self._live.update(_render_servers(elapsed_seconds, states), refresh=True)


def _render_servers(elapsed_seconds: float, states: FleetStates) -> Table:
    total_seconds = sum(phase.seconds for phase in scenario.PHASES)
    table = Table("server", caption=f"{min(elapsed_seconds, total_seconds):.0f} of {total_seconds:.0f} s")
    for side in states:
        for heading in (f"{side}\nin flight", "\nqueued", "cache\nhits"):
            table.add_column(heading, justify="right")
    for twins in zip(*states.values(), strict=False):  # a pod may become ready between the readings of two fleets
        cells = [twins[0].name.rpartition("-")[2]]
        for server in twins:
            cells += [str(server.in_flight), str(server.queued), format_share(server.cache_use.hit_rate)]
        table.add_row(*cells, style="red" if twins[0].failing else "")
    return table
