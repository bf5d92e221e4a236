"""Runs the HPA model on the stored HPA, with the readings of a metrics-server."""

import asyncio

from kubernetes.utils import parse_quantity

from lab.clock.loop import LoopClock
from lab.simulations.scaling.loop.api_server import ApiServer
from lab.simulations.scaling.loop.deployment import Deployment, Pod, format_time
from lab.simulations.scaling.loop.manifests import Document
from lab.simulations.scaling.loop.scenes import ScalingScene
from trimtab_controller.hpa_model import replica_calculator
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.hpa_model.replica_calculator import (
    Failed,
    PodMetric,
    PodsAverage,
    Replicas,
    Timing,
    Utilization,
)
from trimtab_controller.hpa_model.sync import Hpa, SyncInputs, SyncResult, sync

DEFAULT_METRICS = (Utilization(80),)
FIRST_METRIC_SECONDS = 30
IDLE_CORES = 0.01
GPU_SERVER_CORES = 1.0
"""What a full server uses to feed its GPU. One without a GPU uses its whole request."""

type Usage = dict[str, PodMetric] | Failed
"""In thousandths of the request, or of a core for a target in cores, by pod."""


class HpaController:
    """Kubernetes' controller for the one HPA."""

    def __init__(self, scene: ScalingScene, api: ApiServer, deployment: Deployment) -> None:
        self._scene = scene
        self._api = api
        self._deployment = deployment
        self._history = History()
        self._conditions: dict[str, Document] = {}
        self._now = LoopClock().time

    async def run(self) -> None:
        """Reconcile until cancelled, out of step with Trimtab's ticks."""
        await asyncio.sleep(self._scene.hpa_offset_seconds)
        while True:
            if self._api.hpa:
                self._reconcile(self._api.hpa["spec"], self._api.hpa.setdefault("status", {}))
            await asyncio.sleep(Timing().sync)

    def _reconcile(self, spec: Document, status: Document) -> None:
        stated = tuple(_parse_metric(metric["resource"]) for metric in spec.get("metrics", ()))
        metrics = stated or DEFAULT_METRICS
        usage = {metric: self._read(metric) for metric in metrics}
        replicas = self._deployment.replicas
        pods = tuple(map(_as_model_pod, self._deployment.pods.values()))
        inputs = SyncInputs(Replicas(replicas, replicas), pods, tuple(usage.values()))
        hpa = Hpa(metrics, spec["minReplicas"], spec["maxReplicas"])
        result, self._history = sync(hpa, inputs, self._history, at=self._now())
        self._deployment.scale(result.desired)
        self._update_conditions(result)
        status["conditions"] = list(self._conditions.values())
        status["currentReplicas"] = replicas
        status["currentMetrics"] = [] if result.bypassed else [_describe_usage(*each) for each in usage.items()]
        # A failed sync keeps the last desired count.
        status["desiredReplicas"] = status.get("desiredReplicas", 0) if result.error else result.desired
        if result.rescaled:
            status["lastScaleTime"] = format_time(self._now())

    def _update_conditions(self, result: SyncResult) -> None:
        active = "FailedGetResourceMetric" if result.error else result.active
        for name, is_true, reason, message in (
            ("AbleToScale", True, result.able or "SucceededGetScale", ""),
            ("ScalingActive", not result.error, active, result.error),
            ("ScalingLimited", result.is_limited, result.limited, ""),
        ):
            if reason:
                self._conditions[name] = {"type": name, "status": str(is_true), "reason": reason, "message": message}

    def _read(self, metric: Utilization | PodsAverage) -> Usage:
        resource = metric.resource
        scene = self._scene
        pods = [pod for pod in self._deployment.pods.values() if pod.created_at + FIRST_METRIC_SECONDS <= self._now()]
        if not (scene.has_metrics_server and pods):
            return Failed(f"failed to get {resource} utilization: unable to fetch metrics from resource metrics API")
        if isinstance(metric, PodsAverage):
            return {pod.name: PodMetric(round(1000 * self._used_cores(pod))) for pod in pods}
        if resource == "memory" and scene.memory_percent:
            return {pod.name: PodMetric(10 * scene.memory_percent) for pod in pods}
        if resource == "cpu" and scene.cpu_request:
            return {pod.name: PodMetric(round(1000 * self._used_cores(pod) / scene.cpu_request)) for pod in pods}
        return Failed(f"failed to get {resource} utilization: missing request for {resource}")

    def _used_cores(self, pod: Pod) -> float:
        scene = self._scene
        full_cores = GPU_SERVER_CORES if scene.has_gpu else scene.cpu_request
        idle_cores = 1.0 if scene.has_polling_core else IDLE_CORES
        return max(full_cores * min(len(pod.server.running) / scene.slots, 1), idle_cores)


def _parse_metric(resource: Document) -> Utilization | PodsAverage:
    target = resource["target"]
    if cores := parse_quantity(target.get("averageValue", 0)):  # type: ignore[no-untyped-call]
        return PodsAverage(round(1000 * cores), resource["name"])
    return Utilization(target["averageUtilization"], resource["name"])


def _as_model_pod(pod: Pod) -> replica_calculator.Pod:
    changed_at = pod.ready_at if pod.is_ready else pod.created_at
    return replica_calculator.Pod(pod.name, "Running", pod.is_ready, pod.is_terminating, pod.created_at, changed_at)


def _describe_usage(metric: Utilization | PodsAverage, usage: Usage) -> Document:
    if isinstance(usage, Failed):
        return {"type": ""}
    mean = sum(each.value_milli for each in usage.values()) // len(usage)
    current = {"averageValue": f"{mean}m"} if isinstance(metric, PodsAverage) else {"averageUtilization": mean // 10}
    return {"type": "Resource", "resource": {"name": metric.resource, "current": current}}
