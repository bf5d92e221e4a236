"""`make bench-deployments`: measure whether deployments stop replicas that are needed.

The controller runs as a process under the shipped Role, on a real control plane, with the default timings of the HPA
controller and of the policy. An open schedule needs `PEAK_REPLICAS`, while CPU is so low that the HPA alone would keep
one. Each scenario has its own namespace, and all run side by side. The controller's log stays in out/.
"""

from __future__ import annotations

import json
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import requests
import yaml

from bench.idle import exporter
from bench.report import Report
from bench.zero.environment import deployment
from lab.cluster.binaries import find_binaries
from lab.cluster.control_plane import Cluster
from lab.cluster.gitops import ArgoCd, Deployer, Flux, Helm, Kubectl, Manifest
from lab.ports import free_port
from lab.process import Process, http_ready, wait_until
from lab.prometheus import PrometheusServer, Target
from lab.redis import RedisServer

NAME = "llm"
BASE_REPLICAS = 2
PEAK_REPLICAS = 6
IDLE_CORES = 0.05

HPA_SYNC_SECONDS = 15.0
HPA_STABILIZATION_SECONDS = 300.0
ROUNDS = 10
SETTLE_SECONDS = HPA_SYNC_SECONDS + 1.0
"""The wait after each deployment. It exceeds a sync period, so the HPA acts on whatever the deployment left."""
APPLIES_PER_ROUND = 2
RESTORE_LIMIT_SECONDS = 1.0
RESTORE_TIMEOUT_SECONDS = 5.0
RIVAL_SECONDS = 30.0
RIVAL_POLL_SECONDS = 0.01
RAMP_TIMEOUT_SECONDS = 300.0

# Scenarios whose manifest contains minReplicas, by namespace.
WATCHED = "watched"
POLLED = "watch-denied"
RIVAL = "rival"
CONTROL = "no-trimtab"
"""Has no policy. It must lose replicas, or the benchmark could not detect a loss."""

CONTROLLER_NAMESPACE = "trimtab"
ROLE = Path(__file__).parents[1] / "manifests" / "managed-namespace" / "role.yaml"
LOG = Path("out/deployments.log")


def build_manifests(revision: int, *, with_minimum: bool) -> list[Manifest]:
    """Return a Deployment and its HPA. Revisions differ in `maxReplicas` and a label, so they replace no pod."""
    workload = deployment(NAME)
    del workload["spec"]["replicas"]
    workload["metadata"]["labels"] = {"revision": str(revision)}
    cpu = {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 70}}
    spec = {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": NAME},
        "maxReplicas": 10 + revision,
        "metrics": [{"type": "Resource", "resource": cpu}],
    }
    if with_minimum:
        spec["minReplicas"] = BASE_REPLICAS
    hpa = {"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": NAME}, "spec": spec}
    return [workload, hpa]


def build_policy(namespace: str) -> dict[str, Any]:
    """Return a policy with default timings and a schedule that is always open."""
    peak = {"name": "peak", "from": "00:00", "to": "24:00", "timezone": "UTC", "minReplicas": PEAK_REPLICAS}
    spec = {
        "mode": "enforce",
        "instances": {"selector": {"namespace": namespace, "service": NAME}},
        "signals": {"preset": "fastapi"},
        "scaling": {"scaleTargetRef": {"name": NAME}, "minReplicas": BASE_REPLICAS, "schedules": [peak]},
    }
    metadata = {"name": NAME, "namespace": namespace}
    return {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}


class Service:
    """The Deployment and the HPA of one namespace."""

    def __init__(self, cluster: Cluster, namespace: str) -> None:
        self._cluster = cluster
        self.namespace = namespace
        self.hpas = f"/apis/autoscaling/v2/namespaces/{namespace}/horizontalpodautoscalers"
        self.deployments = f"/apis/apps/v1/namespaces/{namespace}/deployments"

    def create_namespace(self) -> None:
        """Create the namespace with the shipped Role, less `watch` for the scenario that denies it."""
        self._cluster.api().post("/api/v1/namespaces", {"metadata": {"name": self.namespace}})
        self._cluster.metrics.set(self.namespace, "*", IDLE_CORES, 2**29)
        role, binding = yaml.safe_load_all(ROLE.read_text())
        if self.namespace == POLLED:
            for rule in role["rules"]:
                rule["verbs"] = [verb for verb in rule["verbs"] if verb != "watch"]
        Kubectl(self._cluster, self.namespace).deploy([role, binding])

    def pods(self) -> set[str]:
        """Return the names of the ready pods."""
        return set(self._cluster.kubelet.ready_pods(self.namespace))

    def floor(self) -> int:
        """Return the HPA's `minReplicas`."""
        return int(self._cluster.api().get(f"{self.hpas}/{NAME}")["spec"]["minReplicas"])

    def set_floor(self, replicas: int, manager: str) -> None:
        """Set the HPA's `minReplicas` as another field manager."""
        self._cluster.api().merge(f"{self.hpas}/{NAME}", {"spec": {"minReplicas": replicas}}, fieldManager=manager)

    def is_at_peak(self) -> bool:
        """Return whether the floor and the pods have reached the schedule's count."""
        return self.floor() >= PEAK_REPLICAS and len(self.pods()) >= PEAK_REPLICAS


class Recorder:
    """Every state of the objects in a collection, with the time at which a watch delivered it."""

    def __init__(self, cluster: Cluster, collection: str) -> None:
        self.states: list[tuple[float, Manifest]] = []
        events = cluster.api(timeout_seconds=3600.0).watch(collection)
        threading.Thread(target=self._record, args=(events,), daemon=True).start()
        wait_until(lambda: bool(self.states), 30.0, f"a watch on {collection}")

    def _record(self, events: Iterator[Manifest]) -> None:
        try:
            for event in events:
                self.states.append((time.monotonic(), event["object"]))
        except requests.RequestException:  # the control plane stops at the end of the run
            return

    def fewest_replicas(self) -> int:
        """Return the fewest replicas that a Deployment has asked for or had ready."""
        counts = [min(state["spec"]["replicas"], state["status"].get("readyReplicas", 0)) for _, state in self.states]
        return int(min(counts))

    def restore_seconds(self) -> list[float]:
        """Return how long an HPA's floor stayed below the peak, for each time that it came back."""
        durations = []
        lowered_at = None
        for at, state in self.states:
            if state["spec"]["minReplicas"] < PEAK_REPLICAS:
                lowered_at = lowered_at or at
            elif lowered_at is not None:
                durations.append(at - lowered_at)
                lowered_at = None
        return durations

    def raises(self) -> int:
        """Return how often an HPA's floor went up."""
        floors = [state["spec"]["minReplicas"] for _, state in self.states]
        return sum(after > before for before, after in pairwise(floors))


def build_tools(cluster: Cluster, helm: str, folder: Path) -> dict[str, Deployer]:
    """Return the tools that deploy the recommended manifests, by namespace."""
    return {
        "kubectl": Kubectl(cluster, "kubectl"),
        "helm-client-side": Helm.client_side(cluster, "helm-client-side", helm, folder / "helm3"),
        "helm-4": Helm(cluster, "helm-4", helm, folder / "helm4"),
        "argo-cd": ArgoCd(cluster, "argo-cd"),
        "argo-cd-server-side": ArgoCd(cluster, "argo-cd-server-side", server_side=True),
        "flux": Flux(cluster, "flux"),
    }


@contextmanager
def run_controller(cluster: Cluster, folder: Path, services: list[Service]) -> Iterator[None]:
    """Run the controller with its ServiceAccount's token, and return once it has raised every service to the peak."""
    api = cluster.api()
    api.post("/api/v1/namespaces", {"metadata": {"name": CONTROLLER_NAMESPACE}})
    api.post(f"/api/v1/namespaces/{CONTROLLER_NAMESPACE}/serviceaccounts", {"metadata": {"name": "trimtab"}})
    policies = folder / "policies"
    policies.mkdir()
    for service in services:
        (policies / f"{service.namespace}.yaml").write_text(json.dumps(build_policy(service.namespace)))
    LOG.parent.mkdir(exist_ok=True)
    LOG.unlink(missing_ok=True)

    with ExitStack() as stack:
        address = f"127.0.0.1:{stack.enter_context(exporter())}"
        redis = stack.enter_context(RedisServer.start(folder / "redis"))
        prometheus = stack.enter_context(PrometheusServer.start(folder / "prometheus", scrape_interval="5s"))
        listen = f"127.0.0.1:{free_port()}"
        command = [
            *(sys.executable, "-m", "controller", "run"),
            f"--policies={policies}",
            f"--prometheus-url={prometheus.url}",
            f"--redis-url={redis.url}",
            f"--listen={listen}",
            "--kubernetes=kubeconfig",
            f"--kubeconfig={cluster.kubeconfig_for(CONTROLLER_NAMESPACE, 'trimtab')}",
            "--log-format=json",
        ]
        ready = http_ready(f"http://{listen}/healthz")
        stack.enter_context(Process.start("the controller", command, log=LOG, ready=ready))

        def scrape_and_check() -> bool:
            time.sleep(1.0)
            prometheus.set_targets([target for service in services for target in list_targets(service, address)])
            return all(service.is_at_peak() for service in services)

        wait_until(scrape_and_check, RAMP_TIMEOUT_SECONDS, f"{PEAK_REPLICAS} replicas of each service (see {LOG})")
        scrape_and_check()
        yield


def list_targets(service: Service, address: str) -> list[Target]:
    """Return a scrape target for each ready pod."""
    labels = {"namespace": service.namespace, "service": NAME}
    return [Target(address, {**labels, "pod": pod, "instance": pod}) for pod in sorted(service.pods())]


def apply_with_minimum(cluster: Cluster, service: Service) -> None:
    """Re-apply the manifest that contains `minReplicas`, and give the controller time to restore the floor."""
    Kubectl(cluster, service.namespace).deploy(build_manifests(0, with_minimum=True))
    deadline = time.monotonic() + RESTORE_TIMEOUT_SECONDS
    while service.floor() < PEAK_REPLICAS and time.monotonic() < deadline:
        time.sleep(0.1)


def run_rounds(cluster: Cluster, tools: Mapping[str, Deployer], services: Mapping[str, Service]) -> None:
    """Deploy with every tool in each round, and re-apply the manifests with `minReplicas` while the HPA syncs."""
    Kubectl(cluster, CONTROL).deploy(build_manifests(0, with_minimum=True))
    for revision in range(1, ROUNDS + 1):
        print(f"deployment {revision} of {ROUNDS}", flush=True)
        for tool in tools.values():
            tool.deploy(build_manifests(revision, with_minimum=False))
        deployed_at = time.monotonic()
        for step in range(1, APPLIES_PER_ROUND + 1):
            apply_with_minimum(cluster, services[WATCHED])
            apply_with_minimum(cluster, services[POLLED])
            time.sleep(max(0.0, deployed_at + SETTLE_SECONDS * step / APPLIES_PER_ROUND - time.monotonic()))


def run_rival(cluster: Cluster, service: Service) -> dict[str, int]:
    """Revert each restore immediately for `RIVAL_SECONDS`; return the controller's writes and the fewest replicas."""
    floors = Recorder(cluster, service.hpas)
    replicas = Recorder(cluster, service.deployments)
    deadline = time.monotonic() + RIVAL_SECONDS
    while time.monotonic() < deadline:
        if service.floor() > BASE_REPLICAS:
            service.set_floor(BASE_REPLICAS, "rival")
        time.sleep(RIVAL_POLL_SECONDS)
    return {"restores": floors.raises(), "fewest_replicas": replicas.fewest_replicas()}


def measure(cluster: Cluster, tools: Mapping[str, Deployer], services: Mapping[str, Service], report: Report) -> None:
    """Run all scenarios, and add their rows and checks to the report."""
    pods_before = {name: service.pods() for name, service in services.items()}
    replicas = {name: Recorder(cluster, service.deployments) for name, service in services.items()}
    floors = {name: Recorder(cluster, services[name].hpas) for name in (WATCHED, POLLED)}
    with ThreadPoolExecutor() as pool:
        rival = pool.submit(run_rival, cluster, services[RIVAL])
        run_rounds(cluster, tools, services)

    fewest = {name: recorder.fewest_replicas() for name, recorder in replicas.items()}
    deleted = {name: len(pods_before[name] - service.pods()) for name, service in services.items()}
    for name in tools:
        report.row(scenario=name, applies=ROUNDS, fewest_replicas=fewest[name], pods_deleted=deleted[name])
    applies = ROUNDS * APPLIES_PER_ROUND
    for name, recorder in floors.items():
        durations = recorder.restore_seconds()
        report.row(
            scenario=name,
            applies=applies,
            fewest_replicas=fewest[name],
            pods_deleted=deleted[name],
            restores=len(durations),
            median_ms=1000.0 * statistics.median(durations) if durations else None,
            max_ms=1000.0 * max(durations) if durations else None,
        )
    report.row(scenario=RIVAL, **rival.result())
    report.row(scenario=CONTROL, applies=1, fewest_replicas=fewest[CONTROL], pods_deleted=deleted[CONTROL])

    lowest = min(fewest[name] for name in tools)
    lost = sum(deleted[name] for name in tools)
    in_time = sum(seconds < RESTORE_LIMIT_SECONDS for seconds in floors[WATCHED].restore_seconds())
    report.check("recommended manifests: fewest replicas", lowest, f">= {PEAK_REPLICAS}", lowest >= PEAK_REPLICAS)
    report.check("recommended manifests: pods deleted", lost, "0", lost == 0)
    report.check(f"floors restored within {RESTORE_LIMIT_SECONDS:g} s", in_time, str(applies), in_time == applies)
    report.check("without Trimtab: pods deleted", deleted[CONTROL], "> 0", deleted[CONTROL] > 0)


def main() -> int:
    """Run the benchmark; return 1 if a check is missed, and 2 if a program is missing."""
    binaries = find_binaries()
    if isinstance(binaries, str) or not binaries.has_controllers or binaries.helm is None:
        print("this benchmark needs the full control plane and helm; run `make cluster`", file=sys.stderr)
        return 2
    report = Report("deployments at peak")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
        cluster = Cluster.start(
            folder / "cluster",
            hpa_sync_seconds=HPA_SYNC_SECONDS,
            hpa_downscale_stabilization_seconds=HPA_STABILIZATION_SECONDS,
        )
        stack.enter_context(cluster)
        cluster.kubelet.period_seconds = 1.0  # it lists all pods each time
        tools = build_tools(cluster, binaries.helm, folder)
        services = {name: Service(cluster, name) for name in (*tools, WATCHED, POLLED, RIVAL, CONTROL)}
        # Each workload starts with one replica. An HPA that first saw the peak would hold it for its stabilization
        # window, and so hide a lowered floor.
        for name, service in services.items():
            service.create_namespace()
            tool = tools.get(name, Kubectl(cluster, name))
            tool.deploy(build_manifests(0, with_minimum=name not in tools))
            if name == "argo-cd":  # a client-side create owns the defaulted minReplicas
                hand_over = ("trimtab/policy=adopt", "--field-manager=trimtab-user")
                cluster.kubectl("annotate", "hpa", NAME, f"--namespace={name}", *hand_over)
        services[CONTROL].set_floor(PEAK_REPLICAS, "kubectl-patch")
        steered = [service for name, service in services.items() if name != CONTROL]
        stack.enter_context(run_controller(cluster, folder, steered))
        measure(cluster, tools, services, report)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
