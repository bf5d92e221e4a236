"""Find the GPU workloads that export no known metrics, and so are measured by the gateway alone."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from trimtab_common.endpoints import strip_port
from trimtab_common.policy.presets import Preset
from trimtab_controller.commands.init.discovery import DiscoveredService, ModelServer
from trimtab_controller.observe.kubernetes.cluster_inventory import ClusterInventory, Workload

NO_METRICS = Preset(name="no metrics", summary="", queries={}, age="", requires=(), source="")
SERVING_KINDS = ("Deployment", "StatefulSet", "Rollout")

type PodKey = tuple[str, str]
"""Namespace and name."""


def find_services(
    cluster: ClusterInventory, scraped: Iterable[ModelServer]
) -> tuple[list[DiscoveredService], list[str]]:
    """Return a service for each GPU workload without a scraped pod, and a message for each that is left out."""
    places = {server.place for server in scraped}
    hosts = {strip_port(name) for _, name in places}
    places |= {pod for pod, address in cluster.gpu_pods.items() if address in hosts}
    covered = {(pod[0], owner) for pod in places for owner in _owners(cluster, pod)}
    groups = defaultdict[tuple[str, Workload], list[PodKey]](list)
    for pod in cluster.gpu_pods:
        if not any((pod[0], owner) in covered for owner in _owners(cluster, pod)):
            groups[pod[0], cluster.workloads[pod]].append(pod)
    fleet = []
    skipped = []
    for (namespace, (kind, name)), pods in sorted(groups.items()):
        if why := _skip_reason(cluster, pods[0]):
            skipped.append(f"{kind} {namespace}/{name} has GPUs but no known metrics, and is left out: {why}")
        else:
            fleet.append(_build_service(cluster, pods))
    return fleet, skipped


def _owners(cluster: ClusterInventory, pod: PodKey) -> tuple[Workload, ...]:
    return (cluster.workloads[pod], *cluster.parents[pod]) if pod in cluster.workloads else ()


def _own_services(cluster: ClusterInventory, pod: PodKey) -> list[str]:
    """Return the Services that lead to a pod's workload and to no other, the shortest name first."""
    others = (
        each for each, owner in cluster.workloads.items() if each[0] == pod[0] and owner != cluster.workloads[pod]
    )
    shared = {name for each in others for name in cluster.services[each]}
    return sorted(set(cluster.services[pod]) - shared, key=lambda name: (len(name), name))


def _skip_reason(cluster: ClusterInventory, pod: PodKey) -> str:
    """Return why no policy can be written for a pod's workload; empty if one can."""
    if cluster.workloads[pod][0] not in SERVING_KINDS:
        return f"only a {' or '.join(SERVING_KINDS)} is taken for a server"
    if parents := cluster.parents[pod]:
        return f"it is part of {' '.join(parents[0])}, whose pods may not all serve requests"
    if not _own_services(cluster, pod):
        return "it has no Service of its own; if it serves requests, add one"
    return "" if cluster.pod_ports[pod].targets else "its Service has no port for HTTP requests"


def _build_service(cluster: ClusterInventory, pods: Sequence[PodKey]) -> DiscoveredService:
    pod = pods[0]
    namespace = pod[0]
    name = _own_services(cluster, pod)[0]
    workload = cluster.workloads[pod]
    scaler = cluster.scalers.get((namespace, workload))
    return DiscoveredService(
        namespace=namespace,
        name=name,
        target=ModelServer(NO_METRICS, {"namespace": namespace, "service": name, "pod": pod[1]}, 0.0),
        instances=len(pods),
        key="pod",
        endpoint=f"http://{{pod_ip}}:{cluster.pod_ports[pod].targets[0]}",
        p95_seconds=None,
        workload=workload,
        scalers=() if scaler is None else (scaler,),
        replicas=len(pods),
    )
