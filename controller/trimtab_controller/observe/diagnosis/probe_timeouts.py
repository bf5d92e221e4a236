"""Warn of HTTP probes that wait behind a blocking server's requests, so that the kubelet takes a busy pod for dead."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from math import inf
from typing import Any

from trimtab._project import DOCS
from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.kubernetes.probes import DEFAULT_PROBE_SECONDS, probe_request
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot
from trimtab_controller.observe.kubernetes.raw_pods import read_raw_pods
from trimtab_controller.observe.kubernetes.roster import Roster

MANUAL = f"{DOCS}/troubleshooting.md#busy-pods-restart-or-turn-unready"
TIMEOUT_SECONDS = 30
FAILURE_THRESHOLD = 10
"""The advised settings, which tolerate five minutes without an answer. Less may not last until new pods are ready, and
more leaves a pod that really hangs in service for longer.
"""
DEFAULT_TIMEOUT_SECONDS = 1
DEFAULT_FAILURE_THRESHOLD = 3
"""Kubernetes' defaults for a probe."""
LONG_WAIT_SECONDS = 5.0
"""A scrape that waits this long may have been cut off by its own timeout, so the queue may outlast any probe's."""
RECENT_RESTART_SECONDS = 600.0
"""Covers the kubelet's longest backoff of five minutes, and the model's start. An older restart had another cause."""
STATUS_DELAY_SECONDS = 5.0
"""How long after a container has started the kubelet may first report that it is not ready."""
_KILLED_EXIT_CODES = frozenset({0, 137, 143})
"""A clean exit after SIGTERM, and death by SIGKILL or SIGTERM. With any other code, the server crashed by itself."""
_LIVENESS = "livenessProbe"
_READINESS = "readinessProbe"

type Raw = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Probe:
    """An HTTP probe on the port that also takes the requests. `kind` is its field in the container's spec."""

    kind: str
    container: str
    timeout_seconds: int
    period_seconds: int
    failure_threshold: int

    @property
    def is_impatient(self) -> bool:
        """Return whether it gives up on a silent pod sooner than the advised settings do."""
        tolerated_seconds = self.failure_threshold * max(self.timeout_seconds, self.period_seconds)
        return tolerated_seconds < FAILURE_THRESHOLD * TIMEOUT_SECONDS


def read_probe_warnings(
    kube: KubeApi,
    policies: Sequence[LoadPolicy],
    rosters: Mapping[str, Roster],
    services: Mapping[str, ServiceSnapshot],
    deadline: Deadline,
) -> list[str]:
    """Return a warning for each policy whose pods fail their probes because they are busy."""
    warnings: list[str] = []
    pods: dict[str, Mapping[str, Raw]] = {}
    for policy in policies:
        service = services.get(policy.key)
        if service is None or not _has_queues(service.instances, DEFAULT_TIMEOUT_SECONDS):
            continue
        namespace = policy.metadata.namespace
        if namespace not in pods:
            try:
                pods[namespace] = read_raw_pods(kube, namespace, rosters, deadline)
            except DependencyError as error:
                pods[namespace] = {}
                warnings.append(f"the probes of the pods in {namespace} were not checked: {error}")
        if fault := describe_fault(service, pods[namespace]):
            warnings.append(f"{policy.key}: warning: {fault} ({MANUAL})")
    return warnings


def describe_fault(service: ServiceSnapshot, pods: Mapping[str, Raw]) -> str:
    """Describe a pod that has failed a probe while the servers have queues, with the remedy; empty if none has."""
    for instance in service.instances:
        pod = pods.get(instance.pod or instance.name)
        if pod is None or instance.terminating:
            continue
        probes = [probe for probe in _probes_on_serving_port(pod, instance) if probe.is_impatient]
        for probe in probes:
            harm = _describe_harm(probe, pod, service.at)
            if harm and _has_queues(service.instances, probe.timeout_seconds):
                return (
                    f"pod {instance.pod or instance.name} {harm}, probably because its {probe.kind} waits behind "
                    f"requests, as Prometheus' scrapes do, and times out after {probe.timeout_seconds} s; "
                    f"set timeoutSeconds: {max(TIMEOUT_SECONDS, probe.timeout_seconds)} and "
                    f"failureThreshold: {FAILURE_THRESHOLD} in its {' and '.join(each.kind for each in probes)}"
                )
    return ""


def _has_queues(instances: Sequence[Instance], timeout_seconds: float) -> bool:
    """Return whether scrapes wait longer than a timeout. A lone server that does not answer may simply hang."""
    threshold_seconds = min(timeout_seconds, LONG_WAIT_SECONDS)
    slow = [instance for instance in instances if _scrape_wait_seconds(instance) > threshold_seconds]
    return len(slow) > 1 or any(instance.fresh_value(Signal.SCRAPE_SUCCESS) == 1.0 for instance in slow)


def _scrape_wait_seconds(instance: Instance) -> float:
    """Return how much longer a server's recent scrapes took than its metrics page does; 0 if that is unknown."""
    seconds = instance.fresh_value(Signal.SCRAPE_WAIT)
    baseline_seconds = instance.fresh_value(Signal.SCRAPE_BASELINE)
    return 0.0 if seconds is None or baseline_seconds is None else seconds - baseline_seconds


def _probes_on_serving_port(pod: Raw, instance: Instance) -> Iterator[Probe]:
    """Yield the liveness and readiness probes that send an HTTP request to the instance's port."""
    for container in (pod.get("spec") or {}).get("containers") or ():
        named_ports = {port.get("name"): port.get("containerPort") for port in container.get("ports") or ()}
        for kind in (_LIVENESS, _READINESS):
            settings = container.get(kind) or {}
            port = probe_request(pod["spec"], settings).get("port")
            if port and re.search(rf":{named_ports.get(port, port)}(/|$)", instance.endpoint or ""):
                yield Probe(
                    kind=kind,
                    container=container.get("name", ""),
                    timeout_seconds=settings.get("timeoutSeconds") or DEFAULT_TIMEOUT_SECONDS,
                    period_seconds=settings.get("periodSeconds") or DEFAULT_PROBE_SECONDS,
                    failure_threshold=settings.get("failureThreshold") or DEFAULT_FAILURE_THRESHOLD,
                )


def _describe_harm(probe: Probe, pod: Raw, now: float) -> str:
    """Say what happened to a pod, if it is what the kubelet does when this probe fails; otherwise return ""."""
    pod_status = pod.get("status") or {}
    statuses = (each for each in pod_status.get("containerStatuses") or () if each.get("name") == probe.container)
    status: Raw = next(statuses, {})
    if probe.kind == _LIVENESS:
        return "was restarted" if _was_killed_recently(status, now) else ""
    return "turned unready" if _has_turned_unready(status, pod_status.get("conditions") or ()) else ""


def _was_killed_recently(status: Raw, now: float) -> bool:
    """Return whether a container's previous run ended recently, and neither by a crash nor for lack of memory."""
    ended = (status.get("lastState") or {}).get("terminated") or {}
    was_killed = ended.get("exitCode") in _KILLED_EXIT_CODES and ended.get("reason") != "OOMKilled"
    return was_killed and now - _parse_time(ended.get("finishedAt"), default=-inf) < RECENT_RESTART_SECONDS


def _has_turned_unready(status: Raw, conditions: Sequence[Raw]) -> bool:
    """Return whether a running container has lost its readiness. One that still starts was unready before it ran."""
    started_at = _parse_time(((status.get("state") or {}).get("running") or {}).get("startedAt"), default=inf)
    changes = (each.get("lastTransitionTime") for each in conditions if each.get("type") == "ContainersReady")
    changed_at = _parse_time(next(changes, None), default=-inf)
    return status.get("ready") is False and changed_at > started_at + STATUS_DELAY_SECONDS


def _parse_time(text: str | None, default: float) -> float:
    """Convert an RFC 3339 timestamp to Unix time."""
    return datetime.fromisoformat(text).timestamp() if text else default
