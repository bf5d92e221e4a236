"""Run the scenarios on a new node. `python -m lab.e2e` starts this module under isolate.sh."""

import os
import signal
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from pathlib import Path

import requests

from lab.cluster.api import ApiError
from lab.cluster.processes import StartError
from lab.e2e import bare, blocking, celery_workers, demand, first_day, scaling, threaded, workers
from lab.e2e.cluster import CONTROLLER, GATEWAY, PROMETHEUS, REDIS, SERVERS, Cluster, Deployment
from lab.e2e.commands import E2eError, poll, report, run
from lab.e2e.events import EVENTS
from lab.e2e.install import INSTALLERS
from lab.e2e.load import Load
from lab.e2e.node import Node
from lab.e2e.options import Options, Scenario, parse_options
from lab.e2e.paths import LOGS, OUTPUT, STATE
from lab.e2e.resource_metrics import serve_resource_metrics
from lab.e2e.verdict import OK, Results, Route, ScalingVerdict, Verdict
from trimtab import TrimtabError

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
STEP_ERRORS = (E2eError, StartError, ApiError, requests.RequestException, TrimtabError)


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


def run_gateway_suite(cluster: Cluster, scenarios: Sequence[Scenario]) -> Iterator[tuple[Scenario, Verdict]]:
    """Start the fleet, and yield the verdicts of all scenarios."""
    report("starting the simulated vLLM servers")
    # The fleet runs at the maximum, so that Trimtab cannot resize it during a scenario.
    cluster.deploy_fleet(SERVERS, min_replicas=2, max_replicas=SERVERS.replicas)
    for install, group in groupby(scenarios, key=lambda scenario: scenario.install):
        report(f"installing Trimtab: {install}")
        INSTALLERS[install](cluster)
        runner = Runner(cluster)
        for scenario in group:
            for verdict in runner.run(scenario):
                report(f"  {verdict.check}: gateway {verdict.gateway}, Service {verdict.service}. {verdict.failure}")
                yield scenario, verdict


def run_suites(options: Options, results: Results) -> None:
    """Run the selected suites. Each verdict is added to `results` at once, so that it survives a later error."""
    cluster = Cluster()
    if options.first_day:
        _collect(first_day.run_first_day_suite(cluster), results.first_day)
    report("starting Prometheus and Redis")
    cluster.deploy_dependencies()
    if options.scenarios:
        for result in run_gateway_suite(cluster, options.scenarios):
            results.gateway.append(result)
    if options.scenarios and (options.celery or options.bare or options.has_fastapi_model):
        _stop_gateway_suite(cluster)
    if options.celery:
        cluster.stop(PROMETHEUS)
        _collect(celery_workers.run_celery_suite(cluster), results.celery)
    if options.celery and (options.bare or options.has_fastapi_model):
        cluster.stop(celery_workers.CONTROLLER, celery_workers.WORKERS)
        cluster.start(PROMETHEUS)
    if options.bare:
        _collect(bare.run_bare_suite(cluster), results.bare)
    if options.has_fastapi_model:
        if options.bare:
            cluster.scale(bare.GATEWAY, 0)
            cluster.stop(bare.CONTROLLER, bare.MODEL)
        _run_fastapi_suites(cluster, options, results)
    results.is_complete = True


def _run_fastapi_suites(cluster: Cluster, options: Options, results: Results) -> None:
    """Run the selected suites that scale the FastAPI app, each after freeing the node of the one before it."""
    namespaces = (scaling.NAMESPACE, demand.NAMESPACE, blocking.NAMESPACE, workers.NAMESPACE, threaded.NAMESPACE)
    serve_resource_metrics(namespaces, cluster.prometheus_url())
    leftovers: tuple[Deployment, ...] = ()
    if options.scaling:
        _collect(scaling.run_scaling_suite(cluster), results.scaling)
        leftovers = (scaling.CONTROLLER, scaling.MODEL)
    if options.demand:
        cluster.stop(*leftovers)
        _collect(demand.run_demand_suite(cluster), results.demand)
        leftovers = (demand.CONTROLLER, demand.MODEL)
    if options.demand and (options.blocking or options.workers or options.threaded):
        cluster.scale(demand.GATEWAY, 0)  # without waiting for its long preStop sleep
    if options.blocking:
        cluster.stop(*leftovers)
        _collect(blocking.run_blocking_suite(cluster), results.blocking)
        leftovers = (blocking.CONTROLLER, blocking.MODEL, blocking.TWIN)
    if options.workers:
        cluster.stop(*leftovers)
        _collect(workers.run_workers_suite(cluster), results.workers)
        leftovers = (workers.CONTROLLER, workers.MODEL)
    if options.threaded:
        cluster.stop(*leftovers)
        _collect(threaded.run_threaded_suite(cluster), results.threaded)


def _collect(verdicts: Iterable[ScalingVerdict], results: list[ScalingVerdict]) -> None:
    for verdict in verdicts:
        report(f"  {verdict.check}: {verdict.measured}. {verdict.failure}")
        results.append(verdict)


def _stop_gateway_suite(cluster: Cluster) -> None:
    """Free the node of the suite's pods, and end its last outage."""
    cluster.scale(GATEWAY, 0)
    cluster.stop(CONTROLLER, SERVERS)
    cluster.kill(cluster.pods.of(GATEWAY.name))
    cluster.start(PROMETHEUS, REDIS)


def main() -> int:
    """Run the selected scenarios, print the table, and return the exit code."""
    if os.getppid() != 1 or not Path("/run").samefile(STATE / "run"):
        sys.exit("e2e: this module must not run outside its namespaces; use `make e2e`")
    options = parse_options(sys.argv[1:])
    results = Results()
    node = Node()  # its daemons run for as long as this reference lasts
    try:
        report("starting the node")
        node.start()
        run_suites(options, results)
    except STEP_ERRORS as error:
        report(f"aborted: {error}")
    except KeyboardInterrupt:
        report("interrupted")
    _save_cluster_state()
    table = results.format()
    (OUTPUT / "results.txt").write_text(table + "\n")
    sys.stdout.write(f"\n{table}\n")
    sys.stdout.flush()
    report(f"logs: {LOGS}")
    if options.keep:
        report(f"keeping the cluster until Ctrl-C. Try: {OUTPUT}/inside kubectl get pods -A")
        with suppress(KeyboardInterrupt):
            signal.pause()
    return 0 if results.has_passed else 1


def _save_cluster_state() -> None:
    with suppress(E2eError):
        (LOGS / "pods.txt").write_text(run("kubectl", "get", "pods", "-A", "-o", "wide", timeout_seconds=20))
        events = run("kubectl", "get", "events", "-A", "--sort-by=.metadata.creationTimestamp", timeout_seconds=20)
        (LOGS / "events.txt").write_text(events)


if __name__ == "__main__":
    sys.exit(main())
