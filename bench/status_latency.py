"""Measure how long `trimtab status` takes with only a kubeconfig, beside `status` with Redis, Prometheus and the files.

Both are new processes each time. They take turns, while a controller enforces the policies in real time.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.tick_cost import fleet
from lab.cluster.api import KubeApi
from lab.cluster.control_plane import Cluster
from lab.cluster.port_forward import serve_port_forwards
from lab.cluster.processes import StartError
from lab.faulty_network import FaultyNetwork
from lab.process import READY_WITHIN_SECONDS, LabError, Process, http_ready, wait_until
from lab.prometheus import PrometheusServer
from lab.redis import RedisServer
from lab.simulations.arguments import positive
from lab.simulations.report import Report

TRIMTAB = Path(sys.executable).with_name("trimtab")
TARGET_SECONDS = 3.0
TARGET_POLICIES = 100
POLICIES_PER_NAMESPACE = 10
HISTORY_SECONDS = 300
START_SECONDS = 300
"""The time for reading each policy's history, and then for creating the HPAs, on a busy machine."""
ROUND_SECONDS = 20
"""The metrics that are stored ahead for each round, so that none gets cheap by running out of them."""
KUBELET_PERIOD_SECONDS = 5.0
"""The stand-in kubelet visits every pod this often, which takes CPU time from the measured processes."""
CONTROLLER_PORT = 8080
WITH_KUBECONFIG = "only a kubeconfig"
WITH_ADDRESSES = "Redis, Prometheus and files"


@dataclass(frozen=True)
class RunningService(fleet.Service):
    """A service whose pods Kubernetes has named."""

    pod_names: tuple[str, ...] = ()

    @property
    def pods(self) -> list[str]:
        return list(self.pod_names)


class Run(NamedTuple):
    seconds: float
    is_complete: bool


def create_deployment(api: KubeApi, namespace: str, name: str, labels: dict[str, str], replicas: int) -> None:
    container = {"name": "model", "image": name, "resources": {"requests": {"cpu": "1"}}}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
    api.post(f"/apis/apps/v1/namespaces/{namespace}/deployments", {"metadata": {"name": name}, "spec": spec})


def create_workloads(cluster: Cluster, services: list[fleet.Service]) -> tuple[list[RunningService], str]:
    """Create the services and the controller's pod. Return the services with their pods, and that pod's address."""
    api = cluster.api()
    namespaces = {service.namespace for service in services}
    for namespace in namespaces:
        api.post("/api/v1/namespaces", {"metadata": {"name": namespace}})
    create_deployment(api, "default", "trimtab", {"app.kubernetes.io/name": "trimtab"}, 1)
    for service in services:
        labels = {"app": service.name}
        create_deployment(api, service.namespace, service.name, labels, fleet.PODS_PER_SERVICE)
        document = {"metadata": {"name": service.name}, "spec": {"clusterIP": "None", "selector": labels}}
        document["spec"]["ports"] = [{"port": 8000}]
        api.post(f"/api/v1/namespaces/{service.namespace}/services", document)

    def are_ready() -> bool:
        ready = sum(len(cluster.kubelet.ready_pods(namespace)) for namespace in (*namespaces, "default"))
        return ready > len(services) * fleet.PODS_PER_SERVICE

    wait_until(are_ready, READY_WITHIN_SECONDS, "the pods")
    running = []
    for service in services:
        pods = (name for name in cluster.kubelet.ready_pods(service.namespace) if name.startswith(f"{service.name}-"))
        running.append(RunningService(service.namespace, service.name, pod_names=tuple(pods)))
    (controller_pod,) = api.get("/api/v1/namespaces/default/pods")["items"]
    return running, controller_pod["status"]["podIP"]


def start_installation(folder: Path, policies: int, rounds: int, stack: ExitStack) -> tuple[dict[str, str], list[str]]:
    """Start a controller, and wait for its work. Return a laptop's variables, and the flags with the addresses."""
    cluster = stack.enter_context(Cluster.start(folder / "cluster", with_hpa_controller=False))
    cluster.kubelet.period_seconds = KUBELET_PERIOD_SECONDS
    stack.enter_context(serve_port_forwards(cluster))
    services, controller_ip = create_workloads(cluster, fleet.make_fleet(policies, POLICIES_PER_NAMESPACE))
    fleet.write_policies(folder / "policies", services)
    now = int(time.time())
    until = now + 2 * START_SECONDS + rounds * ROUND_SECONDS
    fleet.write_series(folder / "prometheus", services, now - HISTORY_SECONDS, until, {})
    prometheus = stack.enter_context(PrometheusServer.start(folder / "prometheus"))
    redis = stack.enter_context(RedisServer.start(folder / "redis"))
    env = {"PATH": os.environ["PATH"], "HOME": str(folder), "KUBECONFIG": str(cluster.kubeconfig)}
    flags = [f"--policies={folder / 'policies'}", f"--prometheus-url={prometheus.url}", f"--redis-url={redis.url}"]
    address = f"{controller_ip}:{CONTROLLER_PORT}"
    command = [TRIMTAB, "run", *flags, f"--listen={address}", f"--journal={folder / 'journal'}"]
    ready = http_ready(f"http://{address}/readyz")
    log = folder / "controller.log"
    stack.enter_context(Process.start("controller", command, log=log, env=env, ready=ready))
    wait_until(lambda: log.read_text().count('"past read"') >= policies, START_SECONDS, "the controller's warm start")
    wait_until(lambda: is_complete(run_status([], env), policies), START_SECONDS, "a complete status")
    return env, flags


def run_status(flags: list[str], env: dict[str, str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run([TRIMTAB, "status", *flags], cwd="/", env=env, capture_output=True, text=True, check=False)


def time_status(flags: list[str], env: dict[str, str], policies: int) -> Run:
    started_at = time.perf_counter()
    result = run_status(flags, env)
    return Run(time.perf_counter() - started_at, is_complete(result, policies))


def is_complete(result: subprocess.CompletedProcess[str], policies: int) -> bool:
    """Return whether `status` succeeded, with the endpoint of every pod and the bounds of every HPA."""
    has_endpoints = result.stdout.count(":8000 ") == policies * fleet.PODS_PER_SERVICE
    has_bounds = result.stdout.count(" replicas, now ") == policies
    return result.returncode == 0 and has_endpoints and has_bounds


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench status-latency", description=__doc__)
    parser.add_argument("--policies", type=positive(int), default=TARGET_POLICIES, help="default: %(default)s")
    parser.add_argument("--rounds", type=positive(int), default=15, help="runs of each kind; default: %(default)s")
    options = parser.parse_args(argv)
    report = Report(f"`trimtab status` for {options.policies} policies")
    FaultyNetwork()  # a private localhost, on which `status` cannot mistake another Redis for a port-forward
    runs = defaultdict[str, list[Run]](list)
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder, ExitStack() as stack:
        try:
            env, flags = start_installation(Path(folder), options.policies, options.rounds, stack)
        except StartError as error:
            raise LabError(str(error)) from error
        for _ in range(options.rounds):
            runs[WITH_KUBECONFIG].append(time_status([], env, options.policies))
            runs[WITH_ADDRESSES].append(time_status(flags, env, options.policies))
    incomplete = {given: sum(not run.is_complete for run in each) for given, each in runs.items()}
    for given, each in runs.items():
        times = [run.seconds for run in each]
        timings = {"fastest_s": min(times), "median_s": median(times), "slowest_s": max(times)}
        report.row(given=given, **timings, incomplete=incomplete[given])
    if options.policies <= TARGET_POLICIES:
        slowest = max(run.seconds for run in runs[WITH_KUBECONFIG])
        name = f"seconds of the slowest run with {WITH_KUBECONFIG}"
        report.check_timing(name, slowest, f"<= {TARGET_SECONDS:g}", slowest <= TARGET_SECONDS)
        count = incomplete[WITH_KUBECONFIG]
        report.check_timing(f"incomplete runs with {WITH_KUBECONFIG}", count, "0", count == 0)
    return report.finish()
