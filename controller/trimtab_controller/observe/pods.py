"""Pods, as Kubernetes tells them: a page at a time, and of each only what is needed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.clients.kube import KubeApi
from trimtab_controller.scaler.api_types import Pod as RawPod
from trimtab_controller.scaler.api_types import Said, listed, parsed

UNFINISHED = "status.phase!=Succeeded,status.phase!=Failed"
"""By default, Kubernetes keeps the pods of up to 12,500 finished Jobs."""
PAGE = 500
"""Pods a call: an answer has a size limit, and a pod with its spec may take 30 KB of it."""


@dataclass(frozen=True, slots=True)
class Pod:
    """One pod that is not finished. Instants in seconds since the epoch; `created_at` and `ready_at` as of an `Instance`.

    `workload`: kind and name of what made it and will make the next one, such as `Deployment/chat`; its own name when nothing did.
    `kserve`: the InferenceService that it serves; empty when there is none.
    """

    name: str
    uid: str
    ip: str | None
    ready: bool
    terminating: bool
    created_at: float | None = None
    ready_at: float | None = None
    workload: str = ""
    kserve: str = ""


def unfinished_pods(kube: KubeApi, path: str, query: Mapping[str, str], deadline: Deadline) -> Iterator[dict[str, Any]]:
    """The raw pods at `path`, page by page: a namespace may have thousands.

    Raises:
        DependencyError: one of its leaves.
    """
    page: dict[str, Any] = {}
    query = {**query, "fieldSelector": UNFINISHED, "limit": str(PAGE)}
    while not page or query.get("continue"):
        page = kube.get(path, query=query, deadline=deadline)
        yield from (pod or {} for pod in listed(page, "Pod", dict))
        query["continue"] = (page.get("metadata") or {}).get("continue") or ""


def pods_at(
    kube: KubeApi, path: str, query: Mapping[str, str], deadline: Deadline, *, all_teams: bool = False
) -> tuple[Pod, ...]:
    """The pods at `path`, by name.

    Args:
        all_teams: what cannot be read may be another team's, and is left out.

    Raises:
        DependencyError: one of its leaves; also when a pod lacks what each has.
    """
    pods = []
    for raw in unfinished_pods(kube, path, query, deadline):
        try:
            pods.append(_pod(parsed(RawPod, raw)))
        except Exception:
            if not all_teams:
                raise
    return tuple(sorted((pod for pod in pods if pod is not None), key=lambda pod: pod.name))


def _pod(raw: RawPod) -> Pod | None:
    metadata, status = raw.metadata, raw.status
    if status.phase in {"Succeeded", "Failed"}:
        return None
    ready: Said | None = next((c for c in status.conditions or () if c.type == "Ready"), None)
    serves = ready is not None and ready.status == "True"
    # A container that has been started again: the pod's readiness is then another start than its first.
    restarted = any(c.restartCount for c in (*(status.containerStatuses or ()), *(status.initContainerStatuses or ())))
    return Pod(
        name=metadata.name,
        uid=metadata.uid,
        ip=status.podIP or None,
        ready=serves,
        terminating=metadata.deletionTimestamp is not None,
        created_at=_instant(metadata.creationTimestamp),
        ready_at=_instant(ready.lastTransitionTime) if ready and serves and not restarted else None,
        workload=_workload(raw),
        kserve=(metadata.labels or {}).get("serving.kserve.io/inferenceservice", ""),
    )


def _workload(raw: RawPod) -> str:
    owner = next((o for o in raw.metadata.ownerReferences or () if o.controller), None)
    if owner is None:
        return raw.metadata.name
    # Each roll-out of a Deployment has a ReplicaSet of its own.
    revision = (raw.metadata.labels or {}).get("pod-template-hash")
    return f"Deployment/{owner.name.removesuffix(f'-{revision}')}" if revision else f"{owner.kind}/{owner.name}"


def _instant(text: str | None) -> float | None:
    return datetime.fromisoformat(text).timestamp() if text else None
