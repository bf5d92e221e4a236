"""The events that happen under load. Each starts and ends with all servers and gateways ready."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import requests

from lab.e2e.cluster import CONTROLLER, GATEWAY, READY_TIMEOUT_SECONDS, SERVERS, Cluster
from lab.e2e.commands import poll, wait_for
from lab.e2e.install import start_enabling_jobs, start_upgrade
from lab.e2e.jobs import JobClient, wait_until_jobs_are_accepted
from lab.e2e.load import Load
from lab.e2e.pods import Pod
from lab.e2e.production import check_production_features
from lab.e2e.server import PORT, READINESS_PATH
from lab.e2e.verdict import MAX_DELAY_SECONDS, Route, Verdict, judge_addition, judge_jobs, judge_losses, judge_removal

LEAD_IN_SECONDS = 2.0
"""Load before an event, so that every server has running streams."""
LEAD_OUT_SECONDS = 2.0
"""Load after an event, which shows a gateway that still uses the old pods."""
OBSERVATION_SECONDS = 2 * MAX_DELAY_SECONDS
"""How long to watch a pod's requests after its readiness has changed."""
KUBE_PROXY_SECONDS = 1.0
"""How long kube-proxy may take to replace the endpoints of killed pods."""
JOBS_BEFORE_KILL = 20

MIXED_STREAMS = (7.5, 0.5, 0.5, 0.5)
"""Durations in seconds. The long streams outlast the servers' preStop sleep, so some are running at SIGTERM."""
SHORT_STREAMS = (0.5,)
"""For the time after the last pod has begun to terminate, when long streams would only prolong the scenario."""
MEDIUM_STREAMS = (3.0,)
"""Keeps more than ten requests in flight per server, so that even a server in slow start is worth choosing."""


def scale_down(cluster: Cluster) -> Iterator[Verdict]:
    """Remove one server."""

    def has_terminating_pod() -> bool:
        return any(pod.is_terminating for pod in cluster.pods.of(SERVERS.name))

    with _disruption_load(cluster) as load:
        cluster.scale(SERVERS, SERVERS.replicas - 1)
        wait_for("a terminating server", has_terminating_pod, READY_TIMEOUT_SECONDS)
        load.stream_seconds = SHORT_STREAMS
        cluster.wait_until_gone(pod for pod in cluster.pods.of(SERVERS.name) if pod.is_terminating)
        cluster.scale(SERVERS, SERVERS.replicas)
    yield judge_losses("scale-down", load.outcomes)
    cluster.wait_until_ready(SERVERS)


def evict_server(cluster: Cluster) -> Iterator[Verdict]:
    """Evict the oldest server, which the Deployment replaces."""
    pod = cluster.pods.serving(SERVERS.name)[0]
    with _disruption_load(cluster) as load:
        cluster.evict(pod)
        load.stream_seconds = SHORT_STREAMS
        cluster.wait_until_replaced(SERVERS, [pod])
        cluster.wait_until_gone([pod])
    yield judge_losses("eviction", load.outcomes)


def roll_out_servers(cluster: Cluster) -> Iterator[Verdict]:
    """Replace all servers in a rolling update."""
    with _disruption_load(cluster) as load:
        old_pods = cluster.roll_out(SERVERS)
        load.stream_seconds = SHORT_STREAMS
        cluster.wait_until_gone(old_pods)
    yield judge_losses("rollout", load.outcomes)


def roll_out_gateway(cluster: Cluster) -> Iterator[Verdict]:
    """Replace all gateways in a rolling update. The old ones are killed afterwards, to skip their long preStop."""
    with _disruption_load(cluster) as load:
        old_pods = cluster.roll_out(GATEWAY)
        load.stream_seconds = SHORT_STREAMS
    cluster.kill(old_pods)
    yield judge_losses("gateway-rollout", load.outcomes)


def upgrade(cluster: Cluster) -> Iterator[Verdict]:
    """Replace the previous release's controller and gateways."""
    old_gateways = cluster.pods.of(GATEWAY.name)
    old_controllers = cluster.pods.of(CONTROLLER.name)
    with _disruption_load(cluster) as load:
        start_upgrade()
        cluster.wait_until_replaced(GATEWAY, old_gateways)
        cluster.wait_until_replaced(CONTROLLER, old_controllers)
        load.stream_seconds = SHORT_STREAMS
    cluster.kill(old_gateways)
    yield judge_losses("upgrade", load.outcomes)


def start_gateway(cluster: Cluster) -> Iterator[Verdict]:
    """Kill all gateways, and send load once their replacements are ready."""
    _kill_gateways(cluster)
    with Load(cluster.addresses(), SHORT_STREAMS) as load:
        time.sleep(OBSERVATION_SECONDS)
    yield judge_losses("gateway-start", load.outcomes)


def change_readiness(cluster: Cluster) -> Iterator[Verdict]:
    """Make a server unready and ready again, then evict another, and time the requests to each pod that changes."""
    old_pods = cluster.pods.serving(SERVERS.name)
    with Load(cluster.addresses(), MEDIUM_STREAMS) as load:
        time.sleep(LEAD_IN_SECONDS)
        pod = _set_readiness(cluster, old_pods[0], is_ready=False)
        time.sleep(OBSERVATION_SECONDS)
        yield judge_removal("pod turns unready", pod.changed_at, _arrivals(load, pod))

        pod = _set_readiness(cluster, pod, is_ready=True)
        yield _observe_addition("pod turns ready", load, pod)

        cluster.evict(old_pods[1])
        pod = _wait_for_readiness(cluster, old_pods[1], is_ready=False)
        cluster.wait_until_replaced(SERVERS, [pod])
        old_names = {old_pod.name for old_pod in old_pods}
        new_pod = next(other for other in cluster.pods.serving(SERVERS.name) if other.name not in old_names)
        yield _observe_addition("new pod turns ready", load, new_pod)

        cluster.wait_until_gone([pod])
        yield judge_removal("pod terminates", pod.changed_at, _arrivals(load, pod))


def run_jobs(cluster: Cluster) -> Iterator[Verdict]:
    """Turn jobs on under load, then replace the gateways while they run jobs: in a rollout, and all at once."""
    old_pods = cluster.pods.of(GATEWAY.name)
    with _disruption_load(cluster) as load:
        start_enabling_jobs()
        cluster.wait_until_replaced(GATEWAY, old_pods)
        load.stream_seconds = SHORT_STREAMS
    cluster.kill(old_pods)
    yield judge_losses("jobs turned on", load.outcomes)

    for pod in cluster.pods.serving(GATEWAY.name):
        wait_until_jobs_are_accepted(f"http://{pod.ip}:10000")
    url = f"http://{cluster.addresses()[Route.GATEWAY]}"
    jobs = JobClient(url)
    with jobs.keep_submitting():
        old_pods = cluster.roll_out(GATEWAY)
        time.sleep(LEAD_OUT_SECONDS)
    cluster.kill(old_pods)
    outcomes = jobs.fetch_outcomes()
    yield judge_jobs("jobs in a rollout", outcomes, jobs.collect_runs())

    jobs = JobClient(url)
    for _ in range(JOBS_BEFORE_KILL):
        jobs.submit()
    wait_for("a running job", jobs.collect_runs, READY_TIMEOUT_SECONDS)
    _kill_gateways(cluster)
    outcomes = jobs.fetch_outcomes()
    yield judge_jobs("jobs of killed gateways", outcomes, jobs.collect_runs(), must_interrupt=True)


EVENTS: dict[str, Callable[[Cluster], Iterator[Verdict]]] = {
    "scale-down": scale_down,
    "eviction": evict_server,
    "rollout": roll_out_servers,
    "gateway-rollout": roll_out_gateway,
    "readiness": change_readiness,
    "gateway-start": start_gateway,
    "upgrade": upgrade,
    "jobs": run_jobs,
    "production": check_production_features,
}


@contextmanager
def _disruption_load(cluster: Cluster) -> Iterator[Load]:
    """Send load with long streams before, during and after a block."""
    with Load(cluster.addresses(), MIXED_STREAMS) as load:
        time.sleep(LEAD_IN_SECONDS)
        yield load
        time.sleep(LEAD_OUT_SECONDS)


def _kill_gateways(cluster: Cluster) -> None:
    """Kill all gateways, and wait until the Service leads to their replacements."""
    old_pods = cluster.pods.of(GATEWAY.name)
    cluster.kill(old_pods)
    cluster.wait_until_replaced(GATEWAY, old_pods)
    time.sleep(KUBE_PROXY_SECONDS)


def _set_readiness(cluster: Cluster, pod: Pod, *, is_ready: bool) -> Pod:
    """Change the result of a pod's readiness probe, and return the pod once Kubernetes reports the change."""
    requests.post(f"http://{pod.ip}:{PORT}{READINESS_PATH}", json=is_ready, timeout=10)
    return _wait_for_readiness(cluster, pod, is_ready=is_ready)


def _wait_for_readiness(cluster: Cluster, pod: Pod, *, is_ready: bool) -> Pod:
    def has_changed() -> bool:
        return cluster.pods.get(pod.name).is_serving == is_ready

    wait_for(f"a change in the readiness of {pod.name}", has_changed, READY_TIMEOUT_SECONDS)
    return cluster.pods.get(pod.name)


def _observe_addition(check: str, load: Load, pod: Pod) -> Verdict:
    def is_reached_by_both_routes() -> bool:
        return all(times and times[-1] >= pod.changed_at for times in _arrivals(load, pod).values())

    poll(is_reached_by_both_routes, OBSERVATION_SECONDS)
    return judge_addition(check, pod.changed_at, _arrivals(load, pod))


def _arrivals(load: Load, pod: Pod) -> dict[Route, list[float]]:
    return {route: load.arrivals(pod.name, route) for route in Route}
