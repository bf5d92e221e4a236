"""Warn of autoscalers that cannot read a metric. They follow a raised minimum, and then never scale down."""

from collections.abc import Iterator, Sequence

from trimtab._project import DOCS
from trimtab_common.scaler_kinds import HPA
from trimtab_controller.commands.init.discovery import DiscoveredService
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.observe.kubernetes.cluster_inventory import ClusterInventory, ResourceRequests


def check_readable(fleet: Sequence[DiscoveredService], cluster: ClusterInventory) -> list[str]:
    """Return a warning with a remedy for each autoscaler that a policy would adopt although a metric is unreadable."""
    warnings = []
    for service in fleet:
        hpa = None if service.scaler is None else service.scaler.view
        if hpa is None or hpa.created or hpa.foreign_owner or service.replicas_conflict:
            continue
        # Unlike the workload's template, its pods show injected sidecars and the defaults of a LimitRange.
        pods = [
            requests
            for pod, requests in cluster.requests.items()
            if pod[0] == service.namespace and cluster.scaled_workload(pod) == service.workload
        ]
        if remedy := _remedy_for_pods(hpa, pods) or _remedy_for_status(hpa):
            warnings.append(
                f"{hpa.scaler.word} {service.namespace}/{hpa.name} cannot read a metric, so it would never remove the "
                f"replicas that Trimtab adds. Before `mode: enforce`, {remedy}, or replace that metric. "
                f"See {DOCS}/hpa.md#targets"
            )
    return warnings


def _remedy_for_pods(hpa: HpaView, pods: Sequence[ResourceRequests]) -> str:
    """Name the requests that the HPA's utilisation targets need and the pods lack; empty if there are none."""
    missing = {
        f"{resource} in container {name}"
        for resource, container in _utilisation_targets(hpa)
        for pod in pods
        for name in _containers_without_request(pod, resource, container)
    }
    return f"request {' and '.join(sorted(missing))}" if missing else ""


def _utilisation_targets(hpa: HpaView) -> Iterator[tuple[str, str | None]]:
    """Yield the resource of each target that is a percentage of a request, and its container if it names one."""
    for metric in hpa.metrics if hpa.scaler == HPA else hpa.made_metrics:
        source = metric.get("resource") or metric.get("containerResource") or {}
        if (source.get("target") or {}).get("averageUtilization"):
            yield source["name"], source.get("container")


def _containers_without_request(pod: ResourceRequests, resource: str, container: str | None) -> list[str]:
    """Return the containers that keep an HPA from computing the utilisation of a pod, or of one container."""
    if container is None and resource in pod.pod:
        return []
    names = list(pod.containers) if container is None else [container]
    return [name for name in names if resource not in pod.containers.get(name, ())]


def _remedy_for_status(hpa: HpaView) -> str:
    """Name the source of the failure that the HPA reports; empty if it reports none."""
    failure = hpa.metrics_failure
    if failure is None:
        return ""
    source = "metrics-server" if failure.reason.endswith("ResourceMetric") else "the metric's source"
    return f"check that {source} works (the HPA reports: {failure.message or failure.reason})"
