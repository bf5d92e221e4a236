"""`trimtab init --scaled-object`: KEDA's ScaledObject for a model server that nothing scales, by the requests that run. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from trimtab_controller.commands.init import templates
from trimtab_controller.commands.init.discovery import Service
from trimtab_controller.commands.init.naming import file_name
from trimtab_controller.observe.cluster_inventory import AutoscalerInfo
from trimtab_controller.observe.promql import matchers
from trimtab_controller.policy.scaling import DEFAULT_API_VERSIONS
from trimtab_controller.scaler.kinds import SCALED_OBJECT
from trimtab_controller.scaler.triggers import target_of

FOLDER = "scaled-objects"
"""Inside that of the policies, which reads no folders."""
START, BETWEEN = 16, "[4, 256]"
"""Requests inside one replica: where it begins, and how far Trimtab may move it."""


def files(fleet: Iterable[Service], prometheus: str, problems: list[str]) -> dict[str, str]:
    """The ScaledObjects, and the policies that steer them, by path; `problems` gets which services have none, and why.

    Args:
        prometheus: its URL for a pod.
    """
    texts = {}
    for service in fleet:
        name = file_name(service)
        if why := _refusal(service):
            problems.append(f"{service.namespace}/{service.name}: no ScaledObject is written: {why}")
            continue
        workload, replicas = (service.workload or ("", ""))[1], service.instances
        steered = service._replace(scalers=(AutoscalerInfo(SCALED_OBJECT, workload, replicas, 2 * replicas),))
        texts[f"{FOLDER}/{name}"] = _text(service, prometheus)
        texts[name] = (
            f"{templates.policy(steered)}    requests: {{between: {BETWEEN}}}  # how many one replica may have inside\n"
        )
    return texts


def _refusal(service: Service) -> str:
    """Empty when there is no reason."""
    if service.scalers:
        return " and ".join(f"{one.scaler.word} {one.name}" for one in service.scalers) + " scales it"
    if service.workload is None or service.workload[0] not in DEFAULT_API_VERSIONS:
        return "Kubernetes tells of nothing that runs it and can be scaled"
    return "" if _metric(service) else f"{service.target.preset.name} has no metric that counts running requests"


def _text(service: Service, prometheus: str) -> str:
    kind, name = service.workload or ("", "")
    return f"""\
# Written by `trimtab init --scaled-object`, for KEDA: look at the numbers, then kubectl apply -f this file.
# Applying it again resets what Trimtab has moved. To deploy it regularly, see docs/gitops.md#scaledobject.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {{name: {templates.scalar(name)}, namespace: {templates.scalar(service.namespace)}}}
spec:
  scaleTargetRef: {{apiVersion: {DEFAULT_API_VERSIONS[kind]}, kind: {kind}, name: {templates.scalar(name)}}}
  minReplicaCount: {service.instances}  # as many as run now; Trimtab raises it when load needs it
  maxReplicaCount: {2 * service.instances}  # set as many as you have GPUs for
  triggers:
    - type: prometheus
      metadata:
        serverAddress: {prometheus}  # as KEDA reaches it
        query: {templates.quote(_query(service))}
        threshold: "{START}"  # requests inside one replica; with `mode: enforce` Trimtab moves it to what it learns
        ignoreNullValues: "false"  # without series KEDA keeps the replicas; by default it would read 0
"""


def _metric(service: Service) -> str:
    return next((metric for metric in service.target.preset.requires if _counts(metric)), "")


def _counts(metric: str) -> bool:
    trigger = {"type": "prometheus", "metadata": {"query": f"sum({metric})", "threshold": "1"}}
    return target_of(trigger) is not None


def _query(service: Service) -> str:
    return f"sum({_metric(service)}{{{matchers([service.target.selector])}}})"
