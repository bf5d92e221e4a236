"""Run the scenarios on a new node. `python -m lab.e2e` starts this module under isolate.sh."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from pathlib import Path

import requests

from lab.cluster.api import ApiError
from lab.cluster.processes import StartError
from lab.e2e.cluster import CONTROLLER, GATEWAY, PROMETHEUS, REDIS, SERVERS, Cluster
from lab.e2e.commands import E2eError, poll, report, run
from lab.e2e.events import EVENTS
from lab.e2e.install import INSTALLERS
from lab.e2e.load import Load
from lab.e2e.node import Node
from lab.e2e.options import Scenario, parse_options
from lab.e2e.paths import LOGS, OUTPUT, STATE
from lab.e2e.verdict import OK, Route, Verdict, format_results

OUTAGES = {
    "none": (),
    "controller": (CONTROLLER,),
    "prometheus": (PROMETHEUS,),
    "redis": (REDIS,),
    "all": (CONTROLLER, PROMETHEUS, REDIS),
}
RECOVERY_TIMEOUT_SECONDS = 90.0
"""How long the gateway may take to use every server once everything is up: several of the controller's ticks."""
BASELINE_TIMEOUT_SECONDS = 4.0
"""How long to wait for the same between two scenarios, before the outage is interrupted to let the gateway recover."""
PROBE_REQUESTS_PER_SECOND = 40
"""Enough concurrent requests that even a server in slow start gets one."""
STEP_ERRORS = (E2eError, StartError, ApiError, requests.RequestException)


class Runner:
    """Runs scenarios on one installation, each from a state in which the gateway uses every server."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._current_outage: str | None = None

    def run(self, scenario: Scenario) -> Iterator[Verdict]:
        """Yield the verdicts of a scenario. An event that cannot be completed fails.

        Raises:
            E2eError: the gateway does not work although everything is up, so no further scenario can run.
        """
        if scenario.down != self._current_outage or not self._reaches_every_server(BASELINE_TIMEOUT_SECONDS):
            self._recover()
            self._cluster.stop(*OUTAGES[scenario.down])
            self._current_outage = scenario.down
        report(f"{scenario.install}, {scenario.down} down: {scenario.event}")
        try:
            yield from EVENTS[scenario.event](self._cluster)
        except E2eError as error:
            self._current_outage = None
            yield Verdict(scenario.event, failure=str(error))

    def _recover(self) -> None:
        report("waiting until everything is up and the gateway uses every server")
        cluster = self._cluster
        cluster.start(PROMETHEUS, REDIS, CONTROLLER, SERVERS)
        cluster.wait_until_rolled_out(GATEWAY)
        cluster.kill(pod for pod in cluster.pods.of(GATEWAY.name) if pod.is_terminating)
        if not self._reaches_every_server(RECOVERY_TIMEOUT_SECONDS):
            raise E2eError("the gateway does not reach every server, although everything is up")

    def _reaches_every_server(self, timeout_seconds: float) -> bool:
        return poll(self._probe_gateway, timeout_seconds)

    def _probe_gateway(self) -> bool:
        """Send a short burst, and return whether the gateway served all of it and used every server."""
        gateway = {Route.GATEWAY: self._cluster.addresses()[Route.GATEWAY]}
        with Load(gateway, stream_seconds=[1.0], rps=PROBE_REQUESTS_PER_SECOND) as load:

            def is_every_server_used() -> bool:
                return all(load.arrivals(pod.name, Route.GATEWAY) for pod in self._cluster.pods.serving(SERVERS.name))

            has_used_every_server = poll(is_every_server_used, timeout_seconds=1)
        return has_used_every_server and set(load.outcomes[Route.GATEWAY]) == {OK}


def run_scenarios(node: Node, scenarios: Sequence[Scenario]) -> Iterator[tuple[Scenario, Verdict]]:
    """Start the node and the fleet, and yield the verdicts of all scenarios."""
    report("starting the node")
    node.start()
    report("starting Prometheus, Redis and the servers")
    cluster = Cluster()
    cluster.deploy_fleet()
    for install, group in groupby(scenarios, key=lambda scenario: scenario.install):
        report(f"installing Trimtab: {install}")
        INSTALLERS[install](cluster)
        runner = Runner(cluster)
        for scenario in group:
            for verdict in runner.run(scenario):
                report(f"  {verdict.check}: gateway {verdict.gateway}, Service {verdict.service}. {verdict.failure}")
                yield scenario, verdict


def main() -> int:
    """Run the selected scenarios, print the table, and return the exit code."""
    if os.getppid() != 1 or not Path("/run").samefile(STATE / "run"):
        sys.exit("e2e: this module must not run outside its namespaces; use `make e2e`")
    options = parse_options(sys.argv[1:])
    results: list[tuple[Scenario, Verdict]] = []
    is_complete = False
    node = Node()  # its daemons run for as long as this reference lasts
    try:
        for result in run_scenarios(node, options.scenarios):
            results.append(result)  # noqa: PERF402 - the results so far must survive an error
        is_complete = True
    except STEP_ERRORS as error:
        report(f"aborted: {error}")
    except KeyboardInterrupt:
        report("interrupted")
    _save_cluster_state()
    table = format_results(results)
    if not is_complete:
        table += "\nThe run ended early, so some scenarios are missing."
    (OUTPUT / "results.txt").write_text(table + "\n")
    sys.stdout.write(f"\n{table}\n")
    sys.stdout.flush()
    report(f"logs: {LOGS}")
    if options.keep:
        report(f"keeping the cluster until Ctrl-C. Try: {OUTPUT}/inside kubectl get pods -A")
        with suppress(KeyboardInterrupt):
            signal.pause()
    return 0 if is_complete and not any(verdict.failure for _, verdict in results) else 1


def _save_cluster_state() -> None:
    with suppress(E2eError):
        (LOGS / "pods.txt").write_text(run("kubectl", "get", "pods", "-A", "-o", "wide", timeout_seconds=20))
        events = run("kubectl", "get", "events", "-A", "--sort-by=.metadata.creationTimestamp", timeout_seconds=20)
        (LOGS / "events.txt").write_text(events)


if __name__ == "__main__":
    sys.exit(main())
