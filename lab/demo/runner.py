"""Run the demo's phases: start the load, inject the failure, and collect the results."""

import time
from collections.abc import Sequence

from lab.clients.load import Phase
from lab.demo import scenario
from lab.demo.environment import DemoEnvironment
from lab.demo.fleets import ServerState
from lab.demo.load import DRAIN_SECONDS
from lab.demo.results import CacheUse, DemoResults
from lab.demo.view import FleetStates, View
from lab.jsonl import JsonLinesTail
from lab.process import READY_WITHIN_SECONDS, LabError

REFRESH_SECONDS = 1.0
EXIT_GRACE_SECONDS = 30.0
"""How long the load generator may take to exit after it has stopped waiting for responses."""


class ScenarioRunner:
    """Runs the scenario once in an environment that has been started."""

    def __init__(self, environment: DemoEnvironment, view: View) -> None:
        self._environment = environment
        self._view = view
        self._results = DemoResults()
        self._output = environment.folder / "requests.jsonl"
        self._rows = JsonLinesTail(self._output)
        self._decisions = JsonLinesTail(environment.decisions)

    def run(self) -> DemoResults:
        """Run all phases, and wait for the last responses.

        Raises:
            LabError: a component exited or hung.
        """
        self._load = self._environment.start_load(scenario.PHASES, scenario.SEED, self._output)
        self._load.wait_ready(self._has_started, READY_WITHIN_SECONDS)
        end_seconds = 0.0
        with self._view.live_display():
            for phase in scenario.PHASES:
                end_seconds += phase.seconds
                self._run_phase(phase, end_seconds)
            self._view.print_line(f"\nWaiting up to {DRAIN_SECONDS:.0f} s for the last responses")
            deadline_seconds = end_seconds + DRAIN_SECONDS + EXIT_GRACE_SECONDS
            while self._load.running():
                if self._elapsed_seconds() > deadline_seconds:
                    raise LabError("the load generator did not finish")
                self._refresh()
                self._load.wait(REFRESH_SECONDS)
        self._refresh()
        return self._results

    def _run_phase(self, phase: Phase, end_seconds: float) -> None:
        self._view.print_phase_start(phase)
        self._environment.fleets.set_failing(phase.name == scenario.FAILURE)
        before = self._refresh()
        after = before
        while (remaining_seconds := end_seconds - self._elapsed_seconds()) > 0:
            time.sleep(min(remaining_seconds, REFRESH_SECONDS))
            after = self._refresh()
        for side in scenario.SIDES:
            self._results.cache_use[side, phase.name] = _total_cache_use(after[side]) - _total_cache_use(before[side])
        self._results.replicas[phase.name] = len(after[scenario.TRIMTAB])
        self._view.print_phase_end(end_seconds, after)

    def _refresh(self) -> FleetStates:
        """Check the components, collect their output, update the display, and return the servers' states."""
        self._environment.check_running()
        if self._load.returncode():
            raise LabError("the load generator failed: " + " ".join(self._load.last_lines()))
        self._read_rows()
        for record in self._decisions.read():
            changes = self._results.add_log_record(record)
            self._view.print_changes(self._elapsed_seconds(), changes)
        states = {side: self._environment.fleets.read_states(side) for side in scenario.SIDES}
        self._view.show_servers(self._elapsed_seconds(), states)
        return states

    def _read_rows(self) -> None:
        for row in self._rows.read():
            self._results.add_load_row(row)

    def _has_started(self) -> bool:
        self._read_rows()
        return self._results.started_at is not None

    def _elapsed_seconds(self) -> float:
        started_at = self._results.started_at
        return 0.0 if started_at is None else time.time() - started_at


def _total_cache_use(servers: Sequence[ServerState]) -> CacheUse:
    return sum((server.cache_use for server in servers), CacheUse())
