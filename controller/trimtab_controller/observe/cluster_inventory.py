"""Read-only inventory of a cluster's Services, workloads and autoscalers, from which `trimtab init` drafts policies."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.clients.kube import KubeApi, items_at, path_of
from trimtab_controller.errors import DependencyError
from trimtab_controller.model.snapshot import ScalerKind
from trimtab_controller.observe.pods import unfinished_pods
from trimtab_controller.scaler.kinds import KINDS
from trimtab_controller.scaler.parse import read_all

Raw = Mapping[str, Any]
Workload = tuple[str, str]
"""Kind and name."""

PROMETHEUS = re.compile(r"(.*-)?prometheus(-operated|-server|-k8s)?")
NO_REDIS = re.compile(r"headless|replica|slave|sentinel|metrics|exporter")
NO_REQUESTS = re.compile(r"metric|prom|monitor|admin|status|health|grpc")
"""Matches the names of ports that do not serve clients' HTTP requests."""
LABELLED = {
    "leaderworkerset.sigs.k8s.io/name": "LeaderWorkerSet",
    "ray.io/cluster": "RayCluster",
    "serving.kserve.io/inferenceservice": "InferenceService",
}
"""Pod labels that name an object above the pod's direct owner, and that object's kind."""


BEHIND = {
    ("llm-d.ai/role", "prefill"): "its requests come from llm-d's decode pods, which choose a prefill pod themselves"
}
"""Labels of pods that receive no client traffic, each with the reason."""


class Found(NamedTuple):
    """An autoscaler's kind, name and replica bounds, its target's API version, and any controller that owns it."""

    scaler: ScalerKind
    name: str
    low: int
    high: int
    api: str = "apps/v1"
    owner: str | None = None


class Port(NamedTuple):
    """One port of a Kubernetes Service."""

    namespace: str
    service: str
    port: int


class Doors(NamedTuple):
    """A pod's ports: those that a Service targets, those declared for serving, and those named as non-serving."""

    targets: tuple[int, ...] = ()
    declared: tuple[int, ...] = ()
    silent: tuple[int, ...] = ()


@dataclass(slots=True)
class Cluster:
    """The Services, workloads and autoscalers found in a cluster. `refused` holds the errors of failed API calls."""

    ports: list[Port] = field(default_factory=list)
    workloads: dict[tuple[str, str], Workload] = field(default_factory=dict)
    """By namespace and pod."""
    above: dict[tuple[str, str], tuple[Workload, ...]] = field(default_factory=dict)
    """The possible parents of each pod's workload, such as a LeaderWorkerSet, by namespace and pod."""
    doors: dict[tuple[str, str], Doors] = field(default_factory=dict)
    """By namespace and pod."""
    behind: dict[tuple[str, str], str] = field(default_factory=dict)
    """Why a pod receives no client traffic, by namespace and pod; empty if it does."""
    scalers: dict[tuple[str, Workload], Found] = field(default_factory=dict)
    refused: list[str] = field(default_factory=list)

    def prometheus(self) -> list[Port]:
        """Return the Service ports whose name and number suggest a Prometheus server."""
        return sorted(p for p in self.ports if PROMETHEUS.fullmatch(p.service) and p.port in (80, 9090))

    def redis(self) -> list[Port]:
        """Return the Service ports whose name and number suggest a writable Redis primary."""
        return sorted(p for p in self.ports if p.port == 6379 and not NO_REDIS.search(p.service))

    def scaled(self, place: tuple[str, str]) -> Workload | None:
        """Return the pod's workload, or a parent of it, that has an autoscaler; None if there is none."""
        own = [self.workloads[place]] if place in self.workloads else []
        return next((w for w in (*own, *self.above.get(place, ())) if (place[0], w) in self.scalers), None)


def read_cluster(kube: KubeApi, namespaces: Iterable[str], deadline: Deadline) -> Cluster:
    """List all Services in the cluster, and the pods, workloads and autoscalers in the given namespaces."""
    cluster = Cluster()

    def items(path: str) -> dict[str, Any]:
        """List the objects at an API path; on failure, record the error and return an empty list."""
        try:
            return {"items": items_at(kube, path, deadline=deadline)["items"]}
        except DependencyError as error:
            cluster.refused.append(str(error))
            return {"items": []}

    services = items("/api/v1/services")["items"]
    for service in services:
        where = service["metadata"]["namespace"], service["metadata"]["name"]
        cluster.ports += [Port(*where, port["port"]) for port in service["spec"].get("ports") or ()]
    for namespace in sorted(namespaces):
        own = [service["spec"] for service in services if service["metadata"]["namespace"] == namespace]
        for pod in _pods(kube, namespace, deadline, cluster.refused):
            place = namespace, pod["metadata"]["name"]
            cluster.workloads[place], cluster.above[place] = _workloads(pod["metadata"])
            cluster.doors[place] = _doors(pod, own)
            labels = (pod["metadata"].get("labels") or {}).items()
            cluster.behind[place] = next((BEHIND[label] for label in labels if label in BEHIND), "")
            if cluster.workloads[place][0] == "Job":
                cluster.behind[place] = "a Job works off its own list, and answers no clients"
        for scaler in KINDS.values():  # in this order, as KEDA makes an HPA for each ScaledObject
            path = path_of(scaler.api, scaler.plural, namespace)
            for live in filter(None, read_all(items(path), scaler)):
                spec = live.spec
                autoscaler = Found(
                    scaler, live.name, spec.min_replicas, spec.max_replicas, spec.target_api, live.foreign_owner
                )
                cluster.scalers[namespace, (spec.target_kind, spec.target_name)] = autoscaler
    return cluster


def _pods(kube: KubeApi, namespace: str, deadline: Deadline, refused: list[str]) -> list[Raw]:
    """List the metadata and spec of a namespace's unfinished pods; on failure, append the error to `errors`."""
    try:
        pods = unfinished_pods(kube, path_of("v1", "pods", namespace), {}, deadline)
        return [{"metadata": pod["metadata"], "spec": pod.get("spec")} for pod in pods]
    except DependencyError as error:
        refused.append(str(error))
        return []


def _workloads(pod: Raw) -> tuple[Workload, tuple[Workload, ...]]:
    """Derive a pod's workload, and that workload's possible parents, from the pod's metadata."""
    owners: list[Raw] = [owner for owner in pod.get("ownerReferences") or () if owner.get("controller")]
    owner, labels = (owners[0] if owners else {}), pod.get("labels") or {}
    workload = owner.get("kind", "Pod"), owner.get("name", pod["name"])
    for label, kind in (("pod-template-hash", "Deployment"), ("rollouts-pod-template-hash", "Rollout")):
        if workload[0] == "ReplicaSet" and label in labels:
            workload = kind, workload[1].removesuffix(f"-{labels[label]}")
    return workload, tuple((kind, labels[label]) for label, kind in LABELLED.items() if label in labels)


def _doors(pod: Raw, services: Sequence[Raw]) -> Doors:
    """Classify a pod's ports as Service targets, declared serving ports, and non-serving ports such as metrics."""
    spec, labels = pod.get("spec") or {}, pod["metadata"].get("labels") or {}
    sidecars = [one for one in spec.get("initContainers") or () if one.get("restartPolicy") == "Always"]
    ports = [port for one in (*spec.get("containers", ()), *sidecars) for port in one.get("ports") or ()]
    names = {port["name"]: port["containerPort"] for port in ports if port.get("name")}
    targets = [
        names.get(port.get("targetPort") or port["port"], port.get("targetPort") or port["port"])
        for service in services
        if service.get("selector") and service["selector"].items() <= labels.items()
        for port in service.get("ports") or ()
        if not NO_REQUESTS.search(f"{port.get('name', '')} {port.get('targetPort', '')}")
    ]
    silent = [port["containerPort"] for port in ports if NO_REQUESTS.search(port.get("name") or "")]
    return Doors(
        tuple(port for port in targets if isinstance(port, int)),
        tuple(port["containerPort"] for port in ports if port["containerPort"] not in silent),
        tuple(port for port in silent if port not in targets),
    )
