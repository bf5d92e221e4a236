"""Derive the GPUs of a workload and of a ResourceQuota from their Kubernetes objects. Pure."""

import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

from trimtab_common.errors import Rejected
from trimtab_common.kubernetes.api_types import SYSTEM
from trimtab_common.kubernetes.extended_resources import extended_resources, parse_count
from trimtab_common.kubernetes.pods import Pod
from trimtab_controller.model.gpu_pool import GpuQuota, GpuUsage

LEADER_WORKER_SET = "LeaderWorkerSet"
LWS_NAME_LABEL = "leaderworkerset.sigs.k8s.io/name"
_LWS_GROUP_LABEL = "leaderworkerset.sigs.k8s.io/group-index"
_DEFAULT_DEPLOYMENT_STEP = "25%"
"""Kubernetes' default for both maxSurge and maxUnavailable."""
_DRA_QUOTA_SUFFIX = ".deviceclass.resource.k8s.io/devices"
_DRA_SHORTAGE = "cannot allocate all claims"
"""What the scheduler says of a node without a free device for a pod's ResourceClaim."""
_INSUFFICIENT_RESOURCE = re.compile(r"Insufficient ([\w./-]*\w)")
"""Finds the resources that the scheduler lacks. A name may contain dots, but the last dot ends the sentence."""

type Raw = Mapping[str, Any]


def gpu_usage(kind: str, workload: Raw, pods: Sequence[Pod], resource: str, *, stated_gpus: int | None) -> GpuUsage:
    """Return the GPUs of a workload and its unfinished pods.

    Args:
        workload: empty if it may not be read.
        stated_gpus: the policy's `gpusPerReplica`. Without it, the pods stand in for a template that states no GPUs.
    """
    spec = workload.get("spec") or {}
    replicas = _replicas(kind, pods)
    held = [sum(pod.extended_resources.get(resource, 0) for pod in replica) for replica in replicas]
    per_replica = _template_gpus(kind, spec, resource)
    if not per_replica and stated_gpus is None:
        per_replica = max(held, default=0)
    gpus = sum(held)
    if kind == LEADER_WORKER_SET:  # a group's workers are created after its leader
        gpus = sum(_group_gpus(group, count, spec, per_replica) for group, count in zip(replicas, held, strict=True))
    unplaced = [pod for pod in pods if _lacks_gpus(pod, resource)]
    return GpuUsage(
        gpus_per_replica=per_replica or None,
        pods=len(replicas),
        gpus=gpus if gpus or per_replica else None,
        is_rolling_out=_is_rolling_out(kind, spec, workload.get("status") or {}, pods),
        needs_surge=_needs_surge(kind, spec),
        unschedulable=len(_replicas(kind, unplaced)),
        unschedulable_since=min(filter(None, (pod.unschedulable_since for pod in unplaced)), default=None),
    )


def parse_quota(quota: Raw, resource: str) -> GpuQuota:
    """Return a ResourceQuota's limit on a resource, and its use.

    Raises:
        Rejected: it does not limit the resource, or Kubernetes has not counted its use yet.
    """
    limits = (quota.get("spec") or {}).get("hard") or {}
    key = _quota_key(limits, resource)
    name = f"ResourceQuota {quota['metadata']['namespace']}/{quota['metadata']['name']}"
    hard = parse_count(limits.get(key))
    if hard is None:
        devices = " or ".join(limit for limit in limits if limit.endswith(_DRA_QUOTA_SUFFIX))
        remedy = f"set the GPU pool's resource to {devices}" if devices else "correct the GPU pool"
        raise Rejected(SYSTEM, f"{name} does not limit {key}; add that to its spec.hard, or {remedy}")
    used = parse_count(((quota.get("status") or {}).get("used") or {}).get(key))
    if used is None:
        raise Rejected(SYSTEM, f"{name} does not report its use of {key} yet")
    return GpuQuota(hard, used)


def _quota_key(limits: Raw, resource: str) -> str:
    """Return the quota's name for a resource. Under DRA, `nvidia.com/gpu` is the device class `gpu.nvidia.com`."""
    if resource.endswith(_DRA_QUOTA_SUFFIX):
        return resource
    vendor, _, device = resource.partition("/")
    keys = (f"requests.{resource}", f"{device}.{vendor}{_DRA_QUOTA_SUFFIX}")
    return next((key for key in keys if key in limits), keys[0])


def _lacks_gpus(pod: Pod, resource: str) -> bool:
    """Return whether a pod is unschedulable for a reason that another pod's GPUs could remove."""
    is_short = resource in _INSUFFICIENT_RESOURCE.findall(pod.unschedulable) or _DRA_SHORTAGE in pod.unschedulable
    return is_short and not pod.terminating


def _replicas(kind: str, pods: Sequence[Pod]) -> list[list[Pod]]:
    """Group pods by replica. Only a LeaderWorkerSet's replicas have several."""
    groups: dict[str, list[Pod]] = {}
    for pod in pods:
        group = pod.labels.get(_LWS_GROUP_LABEL, pod.name) if kind == LEADER_WORKER_SET else pod.name
        groups.setdefault(group, []).append(pod)
    return list(groups.values())


def _group_gpus(group: Sequence[Pod], held: int, spec: Raw, per_replica: int) -> int:
    """Return the GPUs of a LeaderWorkerSet's group, including those of the pods that it is about to create."""
    size = (spec.get("leaderWorkerTemplate") or {}).get("size", 1)
    is_starting = len(group) < size and not any(pod.terminating for pod in group)
    return max(held, per_replica) if is_starting else held


def _template_gpus(kind: str, spec: Raw, resource: str) -> int:
    """Return the GPUs of one replica according to the workload's pod templates; 0 if they state none."""

    def gpus_of(template: Raw | None) -> int:
        """Return the GPUs of one pod."""
        return extended_resources((template or {}).get("spec") or {}).get(resource, 0)

    if kind != LEADER_WORKER_SET:
        return gpus_of(spec.get("template"))
    group = spec.get("leaderWorkerTemplate") or {}
    worker = group.get("workerTemplate")
    workers: int = group.get("size", 1) - 1
    return gpus_of(group.get("leaderTemplate") or worker) + workers * gpus_of(worker)


def _is_rolling_out(kind: str, spec: Raw, status: Raw, pods: Sequence[Pod]) -> bool:
    """Return whether the workload's controller still has replicas to replace. A paused rollout needs no GPUs."""
    if spec.get("paused") or (spec.get("updateStrategy") or {}).get("type") == "OnDelete":
        return False
    is_built_in = kind in {"Deployment", "StatefulSet"} and "observedGeneration" in status
    if not (is_built_in or kind == LEADER_WORKER_SET or "updatedReplicas" in status):
        return len({pod.revision for pod in pods if not pod.terminating}) > 1
    # The status shows a rollout even while a quota refuses its first pod. It omits counts of 0.
    outdated: int = status.get("replicas", 0) - status.get("updatedReplicas", 0)
    partition: int = _rolling_update(kind, spec).get("partition") or 0
    return outdated > partition


def _needs_surge(kind: str, spec: Raw) -> bool:
    """Return whether no replica may stop before a new one is ready. Kubernetes rounds maxUnavailable down."""
    rolling = _rolling_update(kind, spec)
    if kind == LEADER_WORKER_SET:
        surge = rolling.get("maxSurge", 0)
        unavailable = rolling.get("maxUnavailable", 1)
    elif kind == "Deployment" and (spec.get("strategy") or {}).get("type") != "Recreate":
        surge = rolling.get("maxSurge", _DEFAULT_DEPLOYMENT_STEP)
        unavailable = rolling.get("maxUnavailable", _DEFAULT_DEPLOYMENT_STEP)
    else:
        return False
    replicas = spec.get("replicas", 1)
    return math.floor(_resolve(unavailable, replicas)) == 0 and _resolve(surge, replicas) > 0


def _rolling_update(kind: str, spec: Raw) -> Raw:
    """Return the parameters of a workload's rolling update; empty if it has none."""
    if kind == LEADER_WORKER_SET:
        return (spec.get("rolloutStrategy") or {}).get("rollingUpdateConfiguration") or {}
    return (spec.get("strategy") or spec.get("updateStrategy") or {}).get("rollingUpdate") or {}


def _resolve(step: int | str, replicas: int) -> float:
    """Convert a number of replicas, or a percentage of them, to replicas."""
    return int(step.removesuffix("%")) * replicas / 100 if isinstance(step, str) else step
