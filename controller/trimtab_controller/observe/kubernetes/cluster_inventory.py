"""Read-only inventory of a cluster's Services, workloads and autoscalers, from which `trimtab init` drafts policies."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError
from trimtab_common.kubernetes.client import KubeApi, list_or_empty, resource_path
from trimtab_common.kubernetes.extended_resources import extended_resources
from trimtab_common.kubernetes.pods import unfinished_pods
from trimtab_common.policy.roles import ROLE_LABEL
from trimtab_common.scaler_kinds import HPA, KINDS, ScalerKind
from trimtab_controller.hpa_documents.parse import parse_autoscaler_list, with_status
from trimtab_controller.model.snapshot import HpaView

type Raw = Mapping[str, Any]
type Workload = tuple[str, str]
"""Kind and name."""

PROMETHEUS_SERVICE_NAME = re.compile(r"(.*-)?prometheus(-operated|-server|-k8s)?")
NON_PRIMARY_REDIS_NAME = re.compile(r"headless|replica|slave|sentinel|metrics|exporter")
NON_SERVING_PORT_NAME = re.compile(r"metric|prom|monitor|admin|status|health|grpc")
"""Matches the names of ports that do not serve clients' HTTP requests."""
ACCELERATOR_RESOURCE = re.compile(r"gpu|/mig-|/tpu|/neuron|/gaudi|/ascend", re.IGNORECASE)
PARENT_KIND_BY_LABEL = {
    "leaderworkerset.sigs.k8s.io/name": "LeaderWorkerSet",
    "ray.io/cluster": "RayCluster",
    "serving.kserve.io/inferenceservice": "InferenceService",
}
"""Pod labels that name an object above the pod's direct owner, and that object's kind."""


class AutoscalerInfo(NamedTuple):
    """An autoscaler's kind, name and replica bounds, its target's API version, and any controller that owns it."""

    scaler: ScalerKind
    name: str
    low: int
    high: int
    api: str = "apps/v1"
    owner: str | None = None
    view: HpaView | None = None


class ServicePort(NamedTuple):
    """One port of a Kubernetes Service."""

    namespace: str
    service: str
    port: int


class PodPorts(NamedTuple):
    """A pod's ports: those that a Service targets, those declared for serving, and those named as non-serving."""

    targets: tuple[int, ...] = ()
    declared: tuple[int, ...] = ()
    non_serving: tuple[int, ...] = ()


class ResourceRequests(NamedTuple):
    """The names of the resources that a pod requests as a whole, and that each container or sidecar requests."""

    pod: frozenset[str]
    containers: Mapping[str, frozenset[str]]


@dataclass(slots=True)
class ClusterInventory:
    """The Services, workloads and autoscalers found in a cluster. `refused` holds the errors of failed API calls."""

    ports: list[ServicePort] = field(default_factory=list)
    workloads: dict[tuple[str, str], Workload] = field(default_factory=dict)
    """By namespace and pod."""
    parents: dict[tuple[str, str], tuple[Workload, ...]] = field(default_factory=dict)
    """The possible parents of each pod's workload, such as a LeaderWorkerSet, by namespace and pod."""
    pod_ports: dict[tuple[str, str], PodPorts] = field(default_factory=dict)
    """By namespace and pod."""
    no_traffic_reasons: dict[tuple[str, str], str] = field(default_factory=dict)
    """Why a pod receives no client traffic, by namespace and pod."""
    roles: dict[tuple[str, str], str] = field(default_factory=dict)
    """The value of llm-d's role label, by namespace and pod."""
    services: dict[tuple[str, str], list[str]] = field(default_factory=dict)
    """The Services that select a pod, by namespace and pod."""
    gpu_pods: dict[tuple[str, str], str | None] = field(default_factory=dict)
    """The IP address of each pod with an accelerator, by namespace and pod."""
    requests: dict[tuple[str, str], ResourceRequests] = field(default_factory=dict)
    """By namespace and pod."""
    scalers: dict[tuple[str, Workload], AutoscalerInfo] = field(default_factory=dict)
    refused: list[str] = field(default_factory=list)

    def prometheus(self) -> list[ServicePort]:
        """Return the Service ports whose name and number suggest a Prometheus server."""
        return sorted(p for p in self.ports if PROMETHEUS_SERVICE_NAME.fullmatch(p.service) and p.port in (80, 9090))

    def redis(self) -> list[ServicePort]:
        """Return the Service ports whose name and number suggest a writable Redis primary."""
        return sorted(p for p in self.ports if p.port == 6379 and not NON_PRIMARY_REDIS_NAME.search(p.service))

    def scaled_workload(self, pod_key: tuple[str, str]) -> Workload | None:
        """Return the pod's workload, or a parent of it, that has an autoscaler; None if there is none."""
        own = [self.workloads[pod_key]] if pod_key in self.workloads else []
        return next((w for w in (*own, *self.parents.get(pod_key, ())) if (pod_key[0], w) in self.scalers), None)


def read_cluster(kube: KubeApi, namespaces: Iterable[str], deadline: Deadline) -> ClusterInventory:
    """List all Services in the cluster, and the pods, workloads and autoscalers in the given namespaces."""
    cluster = ClusterInventory()

    def items(path: str) -> dict[str, Any]:
        """List the objects at an API path; on failure, record the error and return an empty list."""
        try:
            return {"items": list_or_empty(kube, path, deadline=deadline)["items"]}
        except DependencyError as error:
            cluster.refused.append(str(error))
            return {"items": []}

    services = items("/api/v1/services")["items"]
    for service in services:
        where = service["metadata"]["namespace"], service["metadata"]["name"]
        cluster.ports += [ServicePort(*where, port["port"]) for port in service["spec"].get("ports") or ()]
    for namespace in sorted(namespaces):
        own = {
            each["metadata"]["name"]: each["spec"] for each in services if each["metadata"]["namespace"] == namespace
        }
        for pod in _list_pods(kube, namespace, deadline, cluster.refused):
            _add_pod(cluster, namespace, pod, own)
        for scaler in KINDS.values():  # later kinds override the HPAs that they generate
            path = resource_path(scaler.api, scaler.plural, namespace)
            for live in filter(None, parse_autoscaler_list(items(path), scaler)):
                spec = live.spec
                generated = cluster.scalers.get((namespace, (spec.target_kind, spec.target_name)))
                view = live if scaler == HPA else with_status(live, generated.view if generated else None)
                autoscaler = AutoscalerInfo(
                    scaler, live.name, spec.min_replicas, spec.max_replicas, spec.target_api, live.foreign_owner, view
                )
                cluster.scalers[namespace, (spec.target_kind, spec.target_name)] = autoscaler
    return cluster


def _add_pod(cluster: ClusterInventory, namespace: str, pod: Raw, services: Mapping[str, Raw]) -> None:
    """Add a pod to the inventory, given the specs of its namespace's Services by name."""
    pod_key = namespace, pod["metadata"]["name"]
    cluster.workloads[pod_key], cluster.parents[pod_key] = _owning_workloads(pod["metadata"])
    cluster.pod_ports[pod_key] = _classify_ports(pod, list(services.values()))
    cluster.services[pod_key] = [name for name, service in services.items() if _selects(service, pod)]
    spec = pod.get("spec") or {}
    by_container = {each.get("name", ""): _requested_resources(each) for each in _running_containers(spec)}
    cluster.requests[pod_key] = ResourceRequests(_requested_resources(spec), by_container)
    if _has_gpu(pod):
        cluster.gpu_pods[pod_key] = pod["ip"]
    if role := (pod["metadata"].get("labels") or {}).get(ROLE_LABEL):
        cluster.roles[pod_key] = role
    if cluster.workloads[pod_key][0] == "Job":
        cluster.no_traffic_reasons[pod_key] = "it is a batch Job, which serves no clients"


def _running_containers(spec: Raw) -> list[Raw]:
    """Return a pod's containers and native sidecars."""
    sidecars = [each for each in spec.get("initContainers") or () if each.get("restartPolicy") == "Always"]
    return [*spec.get("containers", ()), *sidecars]


def _requested_resources(spec: Raw) -> frozenset[str]:
    """Return the names of the resources that the spec of a pod or container requests."""
    return frozenset((spec.get("resources") or {}).get("requests") or ())


def find_gpu_namespaces(kube: KubeApi, deadline: Deadline, problems: list[str]) -> set[str]:
    """Return the namespaces that have a pod with an accelerator; on failure, add to `problems`."""
    try:
        pods = unfinished_pods(kube, "/api/v1/pods", {}, deadline)
        return {pod["metadata"]["namespace"] for pod in pods if _has_gpu(pod)}
    except DependencyError as error:
        problems.append(f"cannot search all namespaces for GPU workloads without metrics; pass --namespace: {error}")
        return set()


def _has_gpu(pod: Raw) -> bool:
    """Return whether a pod requests an accelerator, or claims a device."""
    spec = pod.get("spec") or {}
    return bool(spec.get("resourceClaims")) or any(map(ACCELERATOR_RESOURCE.search, extended_resources(spec)))


def _selects(service: Raw, pod: Raw) -> bool:
    """Return whether a Service with this spec leads to a pod."""
    return (
        bool(service.get("selector")) and service["selector"].items() <= (pod["metadata"].get("labels") or {}).items()
    )


def _list_pods(kube: KubeApi, namespace: str, deadline: Deadline, errors: list[str]) -> list[Raw]:
    """List the metadata, spec and IP of a namespace's unfinished pods; on failure, append the error to `errors`."""
    try:
        pods = unfinished_pods(kube, resource_path("v1", "pods", namespace), {}, deadline)
        return [
            {"metadata": pod["metadata"], "spec": pod.get("spec"), "ip": (pod.get("status") or {}).get("podIP")}
            for pod in pods
        ]
    except DependencyError as error:
        errors.append(str(error))
        return []


def _owning_workloads(pod: Raw) -> tuple[Workload, tuple[Workload, ...]]:
    """Derive a pod's workload, and that workload's possible parents, from the pod's metadata."""
    owners: list[Raw] = [owner for owner in pod.get("ownerReferences") or () if owner.get("controller")]
    owner = owners[0] if owners else {}
    labels = pod.get("labels") or {}
    workload = owner.get("kind", "Pod"), owner.get("name", pod["name"])
    for label, kind in (("pod-template-hash", "Deployment"), ("rollouts-pod-template-hash", "Rollout")):
        if workload[0] == "ReplicaSet" and label in labels:
            workload = kind, workload[1].removesuffix(f"-{labels[label]}")
    return workload, tuple((kind, labels[label]) for label, kind in PARENT_KIND_BY_LABEL.items() if label in labels)


def _classify_ports(pod: Raw, services: Sequence[Raw]) -> PodPorts:
    """Classify a pod's ports as Service targets, declared serving ports, and non-serving ports such as metrics."""
    ports = [port for container in _running_containers(pod.get("spec") or {}) for port in container.get("ports") or ()]
    names = {port["name"]: port["containerPort"] for port in ports if port.get("name")}
    targets = [
        names.get(port.get("targetPort") or port["port"], port.get("targetPort") or port["port"])
        for service in services
        if _selects(service, pod)
        for port in service.get("ports") or ()
        if not NON_SERVING_PORT_NAME.search(f"{port.get('name', '')} {port.get('targetPort', '')}")
    ]
    non_serving = [port["containerPort"] for port in ports if NON_SERVING_PORT_NAME.search(port.get("name") or "")]
    return PodPorts(
        tuple(port for port in targets if isinstance(port, int)),
        tuple(port["containerPort"] for port in ports if port["containerPort"] not in non_serving),
        tuple(port for port in non_serving if port not in targets),
    )
