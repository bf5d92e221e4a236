"""The HPA controller's calculation of the desired replicas for one metric.

The order of checks and all rounding follow `replica_calculator.go` of Kubernetes 1.36. Amounts are integer thousandths
of the metric's unit (`_milli`: 250 is 0.25 cores), because the controller uses integer arithmetic.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from typing import Literal

MAX_INT32 = 2**31 - 1
"""The controller counts replicas in 32 bits."""


@dataclass(frozen=True, slots=True)
class Tolerance:
    """How far the ratio of usage to target may deviate from 1 before the HPA scales."""

    down: float = 0.1
    up: float = 0.1

    def within(self, ratio: float) -> bool:
        """Return whether a ratio of usage to target is close enough to 1 that no scaling is needed."""
        return 1.0 - self.down <= ratio <= 1.0 + self.up


@dataclass(frozen=True, slots=True)
class Timing:
    """The HPA timing flags of kube-controller-manager, in seconds, with their defaults."""

    sync: float = 15.0
    downscale_stabilization: float = 300.0
    cpu_initialization: float = 300.0
    initial_readiness_delay: float = 30.0


@dataclass(frozen=True, slots=True)
class Pod:
    """A pod that the HPA's selector finds.

    Args:
        ready: its Ready condition; None when it has none yet.
        started_at: `status.startTime`, seconds; None when not started.
        ready_changed_at: when the Ready condition last changed.
        request_milli: what it requests of the resource; only Utilization asks.
    """

    name: str
    phase: Literal["Pending", "Running", "Succeeded", "Failed"] = "Running"
    ready: bool | None = True
    terminating: bool = False
    started_at: float | None = 0.0
    ready_changed_at: float = 0.0
    request_milli: int = 1000


@dataclass(frozen=True, slots=True)
class PodMetric:
    """One pod's usage, measured over `window_seconds` before `at`."""

    value_milli: int
    at: float = float("inf")
    window_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class Utilization:
    """A Resource metric with `averageUtilization`, percent of the request."""

    percent: int
    resource: str = "cpu"


@dataclass(frozen=True, slots=True)
class PodsAverage:
    """A Pods metric, or a Resource metric with `averageValue` (then `resource` is its name)."""

    target_milli: int
    resource: str = ""


@dataclass(frozen=True, slots=True)
class Value:
    """An Object or External metric with `value`; several external series are added up."""

    target_milli: int


@dataclass(frozen=True, slots=True)
class AverageValue:
    """An Object or External metric with `averageValue`: the whole is shared by the replicas."""

    target_milli: int


type Metric = Utilization | PodsAverage | Value | AverageValue


@dataclass(frozen=True, slots=True)
class Failed:
    """The reason why a metric could not be read or evaluated."""

    reason: str


type Read = Mapping[str, PodMetric] | int | Failed
"""By pod name for Utilization and PodsAverage, else the one value in thousandths."""


@dataclass(frozen=True, slots=True)
class Replicas:
    """The scale target's `spec.replicas` and `status.replicas`."""

    spec: int
    status: int


def propose(
    metric: Metric,
    read: Read,
    pods: Sequence[Pod],
    replicas: Replicas,
    *,
    at: float,
    tolerance: Tolerance | None = None,
    timing: Timing | None = None,
) -> int | Failed:
    """Compute the replica count that one HPA metric calls for, or the reason why it cannot be computed."""
    allowed = tolerance or Tolerance()
    clock = timing or Timing()
    if isinstance(read, Failed):
        return read
    match metric:
        case Utilization() | PodsAverage():
            if isinstance(read, int):
                raise TypeError("this metric is read per pod")
            return _replicas_for_pod_metric(metric, read, pods, replicas.spec, tolerance=allowed, timing=clock, at=at)
        case Value(target_milli=target):
            return _replicas_for_ratio(_require_scalar(read) / target, pods, replicas.spec, allowed)
        case AverageValue(target_milli=target):
            usage = _require_scalar(read)
            existing = replicas.status
            if existing > 0 and allowed.within(usage / (target * existing)):
                return existing
            # With zero replicas the ratio is undefined, so the tolerance does not apply.
            return min(ceil(usage / target), MAX_INT32)


def combine(proposals: Sequence[int | Failed], spec_replicas: int) -> int | Failed:
    """Return the largest of the metrics' proposals; fail if all failed, or if any failed and it would scale down."""
    failed = [p for p in proposals if isinstance(p, Failed)]
    desired = max((p for p in proposals if not isinstance(p, Failed)), default=0)
    if failed and (len(failed) == len(proposals) or desired < spec_replicas):
        return Failed(f"{len(failed)} of {len(proposals)} metrics: {failed[0].reason}")
    return desired


def _require_scalar(read: Read) -> int:
    """Return a reading that is a single value; raise `TypeError` otherwise."""
    if not isinstance(read, int):
        raise TypeError("this metric is read as one value")
    return read


def _replicas_for_ratio(ratio: float, pods: Sequence[Pod], current: int, tolerance: Tolerance) -> int | Failed:
    """Scale the ready pod count by a usage ratio; keep the current count if the ratio is within tolerance."""
    if current == 0:
        return ceil(ratio)
    if tolerance.within(ratio):
        return current
    if not pods:
        return Failed("no pods returned by selector")
    ready = sum(p.phase == "Running" and p.ready is True for p in pods)
    return min(ceil(ratio * ready), MAX_INT32)


def _replicas_for_pod_metric(  # noqa: PLR0911 - mirrors the controller's checks
    metric: Utilization | PodsAverage,
    read: Mapping[str, PodMetric],
    pods: Sequence[Pod],
    current: int,
    *,
    tolerance: Tolerance,
    timing: Timing,
    at: float,
) -> int | Failed:
    """Compute the desired replicas for a per-pod metric, treating unready and unmeasured pods conservatively."""
    if not pods:
        return Failed("no pods returned by selector")
    counted, unready, missing = _classify_pods(pods, read, metric.resource, timing, at)
    # Like the controller, keep the metrics of pods that are not in the pod list.
    known = {p.name for p in pods}
    used = {p.name: read[p.name].value_milli for p in counted}
    used |= {name: m.value_milli for name, m in read.items() if name not in known}
    if not used:
        return Failed("no metrics for targeted pods (pods might be unready)")
    requests = {p.name: p.request_milli for p in pods}
    ratio = _usage_ratio(metric, used, requests)
    if ratio is None:
        return Failed("no metrics returned matched known pods")
    starting = unready if ratio > 1.0 else []
    if not starting and not missing:
        return current if tolerance.within(ratio) else ceil(ratio * len(counted))
    if ratio < 1.0:
        used |= {p.name: _assumed_usage_milli(metric, p) for p in missing}
    elif ratio > 1.0:
        used |= dict.fromkeys((p.name for p in [*missing, *starting]), 0)
    adjusted_ratio = _usage_ratio(metric, used, requests)
    if adjusted_ratio is None:
        return Failed("no metrics returned matched known pods")
    direction_flipped = (ratio < 1.0 < adjusted_ratio) or (adjusted_ratio < 1.0 < ratio)
    if tolerance.within(adjusted_ratio) or direction_flipped:
        return current
    desired = ceil(adjusted_ratio * len(used))
    wrong_direction = desired > current if adjusted_ratio < 1.0 else desired < current
    return current if wrong_direction else desired


def _assumed_usage_milli(metric: Utilization | PodsAverage, pod: Pod) -> int:
    """Return the usage assumed for a pod without metrics in a scale-down: the target, or at least its full request."""
    if isinstance(metric, PodsAverage):
        return metric.target_milli
    return pod.request_milli * max(100, metric.percent) // 100


def _usage_ratio(
    metric: Utilization | PodsAverage, used: Mapping[str, int], requests: Mapping[str, int]
) -> float | None:
    """Return the ratio of the pods' average usage or utilization to the target; None if nothing is requested."""
    if isinstance(metric, PodsAverage):
        return sum(used.values()) // len(used) / metric.target_milli
    requested = sum(requests.get(name, 0) for name in used)
    total = sum(value for name, value in used.items() if name in requests)
    return None if requested == 0 else total * 100 // requested / metric.percent


def _classify_pods(
    pods: Sequence[Pod], read: Mapping[str, PodMetric], resource: str, timing: Timing, at: float
) -> tuple[list[Pod], list[Pod], list[Pod]]:
    """Split pods into counted, unready and missing metrics, ignoring terminating and failed ones."""
    counted = []
    unready = []
    missing = []
    for pod in pods:
        if pod.terminating or pod.phase == "Failed":
            continue
        if pod.phase == "Pending":
            unready.append(pod)
        elif pod.name not in read:
            missing.append(pod)
        elif resource == "cpu" and _is_cpu_initializing(pod, read[pod.name], timing, at):
            unready.append(pod)
        else:
            counted.append(pod)
    return counted, unready, missing


def _is_cpu_initializing(pod: Pod, metric: PodMetric, timing: Timing, at: float) -> bool:
    """Return whether a pod's CPU sample is ignored because it is unready, or was during the sample's window.

    After the initialization period, only a pod that has never been ready is ignored.
    """
    if pod.ready is None or pod.started_at is None:
        return True
    if pod.started_at + timing.cpu_initialization > at:
        return not pod.ready or metric.at < pod.ready_changed_at + metric.window_seconds
    return not pod.ready and pod.started_at + timing.initial_readiness_delay > pod.ready_changed_at
