"""Follow the cluster's pods, with the time at which the API server reported each change."""

import threading
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import requests

from lab.e2e.node import connect
from lab.e2e.paths import LOGS, STATE

_KUBELET_POD_LOGS = STATE / "var/log/pods"
"""The node's /var/log/pods, by a path on the same mount as `LOGS`, as a hard link requires."""


@dataclass(frozen=True, slots=True)
class Pod:
    """The state of a pod.

    Attributes:
        is_serving: it is ready and not terminating, so a Service sends it requests.
        changed_at: the Unix time at which `is_serving` last changed.
    """

    name: str
    namespace: str
    app: str
    ip: str
    is_serving: bool
    is_terminating: bool
    changed_at: float
    restarts: int


class PodWatch:
    """A view of all pods that a background thread keeps current. It also preserves the logs of their containers."""

    def __init__(self) -> None:
        self._pods: dict[str, Pod] = {}
        threading.Thread(target=self._watch, daemon=True).start()

    def get(self, name: str) -> Pod:
        """Return an existing pod."""
        return self._pods[name]

    def of(self, app: str) -> list[Pod]:
        """Return the pods of an application, oldest first."""
        return [pod for pod in self._pods.copy().values() if pod.app == app]

    def serving(self, app: str) -> list[Pod]:
        """Return the pods of an application that are ready and not terminating."""
        return [pod for pod in self.of(app) if pod.is_serving]

    def _watch(self) -> None:
        api = connect(timeout_seconds=3600)
        while True:
            with suppress(requests.RequestException):
                for event in api.watch("/api/v1/pods"):
                    self._apply(event)
            time.sleep(1)

    def _apply(self, event: Any) -> None:
        if event["type"] == "ERROR":
            return
        pod = _parse_pod(event["object"])
        previous = self._pods.get(pod.name)
        if event["type"] == "DELETED":
            self._pods.pop(pod.name, None)
        elif previous and previous.is_serving == pod.is_serving:
            self._pods[pod.name] = replace(pod, changed_at=previous.changed_at)
        else:
            self._pods[pod.name] = pod
        _preserve_logs(pod.name)


def _parse_pod(document: Any) -> Pod:
    metadata = document["metadata"]
    labels = metadata.get("labels", {})
    conditions = {condition["type"]: condition["status"] for condition in document["status"].get("conditions", [])}
    is_terminating = "deletionTimestamp" in metadata
    return Pod(
        name=metadata["name"],
        namespace=metadata["namespace"],
        app=labels.get("app.kubernetes.io/name") or labels.get("app", ""),
        ip=document["status"].get("podIP", ""),
        is_serving=conditions.get("Ready") == "True" and not is_terminating,
        is_terminating=is_terminating,
        changed_at=time.time(),
        restarts=sum(status["restartCount"] for status in document["status"].get("containerStatuses", [])),
    )


def _preserve_logs(pod_name: str) -> None:
    """Hard-link a pod's log files, which the kubelet removes together with the pod."""
    folder = LOGS / "pods"
    folder.mkdir(exist_ok=True)
    with suppress(FileNotFoundError):
        for log in _KUBELET_POD_LOGS.glob(f"*_{pod_name}_*/*/*.log"):
            with suppress(FileExistsError):
                (folder / f"{pod_name}.{log.parent.name}.{log.name}").hardlink_to(log)
