"""A Deployment's pods, which start slowly, and stop in a ReplicaSet's order within their grace period."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import lru_cache
from math import inf
from random import Random

from lab.clock.loop import LoopClock
from lab.models.servers.plain import KINDS, Server, State
from lab.simulations.scaling.loop.manifests import LABELS, NAME, NAMESPACE, PORT, Document, build_deployment
from lab.simulations.scaling.loop.scenes import TASK_KINDS, ScalingScene
from trimtab_common.kubernetes.pods import DELETION_COST

REVISION = "abc"
INITIAL_AGE_SECONDS = 3600
EXIT_CHECK_SECONDS = 1.0


@lru_cache(maxsize=256)
def format_time(at: float) -> str:
    """Format a Unix time as the API server does."""
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


@dataclass(slots=True)
class Pod:
    """One pod. Times are Unix times, and infinite until the event."""

    name: str
    ip: str
    server: Server
    created_at: float
    ready_at: float = inf
    deleted_at: float = inf
    exited_at: float = inf
    annotations: dict[str, str] = field(default_factory=dict)

    @property
    def is_ready(self) -> bool:
        """Whether its server has started."""
        return self.ready_at < inf

    @property
    def is_terminating(self) -> bool:
        """Whether it has been deleted."""
        return self.deleted_at < inf


class Deployment:
    """The workload of a scene.

    Attributes:
        pods: those that exist, by name.
        servers: those of all pods that have ever existed, by address.
        grown_at: the Unix time of each scale-up.
        on_change: called when a pod has become ready, was deleted or has exited.
    """

    def __init__(self, scene: ScalingScene) -> None:
        self._scene = scene
        self._loop = asyncio.get_running_loop()
        self._now = LoopClock().time
        self._random = Random(f"pods {scene.seed}")
        self._all_pods: list[Pod] = []
        self.manifest = build_deployment(scene)
        self.pods: dict[str, Pod] = {}
        self.servers: dict[str, Server] = {}
        self.grown_at: list[float] = []
        self.on_change: Callable[[], None] = lambda: None
        for _ in range(scene.initial_replicas):
            self._create(self._now() - INITIAL_AGE_SECONDS)

    @property
    def replicas(self) -> int:
        """The requested replicas."""
        return sum(not pod.is_terminating for pod in self.pods.values())

    def scale(self, replicas: int) -> None:
        """Create or delete pods at once."""
        if replicas > self.replicas:
            self.grown_at.append(self._now())
        while self.replicas < replicas:
            self._create(self._now())
        while self.replicas > replicas:
            pod = min((each for each in self.pods.values() if not each.is_terminating), key=_deletion_rank)
            self.delete(pod)

    def delete(self, pod: Pod) -> None:
        """Begin a pod's shutdown. Its server runs on until the preStop sleep has ended."""
        pod.deleted_at = self._now()
        self.on_change()
        sigterm_seconds = min(self._scene.pre_stop_seconds, self._scene.grace_seconds)
        self._loop.call_later(sigterm_seconds + EXIT_CHECK_SECONDS, self._exit_if_due, pod)

    def count_pod_seconds(self, start: float, end: float) -> float:
        """Return the time of all pods within a period, including their startups and shutdowns."""
        return sum(max(min(pod.exited_at, end) - max(pod.created_at, start), 0) for pod in self._all_pods)

    def describe(self, pod: Pod) -> Document:
        """Return a pod as the API server lists it."""
        metadata = {
            "name": pod.name,
            "namespace": NAMESPACE,
            "uid": pod.name,
            "labels": LABELS | {"pod-template-hash": REVISION},
            "annotations": pod.annotations,
            "ownerReferences": [{"kind": "ReplicaSet", "name": f"{NAME}-{REVISION}", "controller": True}],
            "creationTimestamp": format_time(pod.created_at),
            "deletionTimestamp": format_time(pod.deleted_at) if pod.is_terminating else None,
        }
        changed_at = pod.ready_at if pod.is_ready else pod.created_at
        ready = {"type": "Ready", "status": str(pod.is_ready), "lastTransitionTime": format_time(changed_at)}
        status = {"phase": "Running", "podIP": pod.ip, "conditions": [ready]}
        return {"metadata": metadata, "spec": self.manifest["spec"]["template"]["spec"], "status": status}

    def _create(self, at: float) -> None:
        number = len(self._all_pods)
        ip = f"10.0.{number // 250}.{number % 250 + 1}"  # only a name, to which nothing connects
        server = KINDS[self._scene.kind](f"{ip}:{PORT}", self._scene.server_spec)
        server.set_state(State.ABSENT)
        pod = Pod(f"{NAME}-{number}", ip, server, at)
        self._all_pods.append(pod)
        self.pods[pod.name] = pod
        self.servers[server.address] = server
        ready_at = at + self._scene.startup_seconds * self._random.uniform(0.9, 1.1)
        self._loop.call_later(ready_at - self._now(), self._become_ready, pod, ready_at)

    def _become_ready(self, pod: Pod, at: float) -> None:
        if not pod.is_terminating:
            pod.ready_at = at
            pod.server.set_state(State.HEALTHY)
            self.on_change()

    def _exit_if_due(self, pod: Pod) -> None:
        """Stop a server that has got SIGTERM: at once, or after its last request. One with tasks waits for polls."""
        has_work = pod.server.running or pod.server.waiting or self._scene.kind in TASK_KINDS
        is_needed = has_work and not self._scene.exits_on_sigterm
        if is_needed and self._now() < pod.deleted_at + self._scene.grace_seconds:
            self._loop.call_later(EXIT_CHECK_SECONDS, self._exit_if_due, pod)
            return
        pod.exited_at = self._now()
        pod.server.set_state(State.CRASHED)
        del self.pods[pod.name]
        self.on_change()


def _deletion_rank(pod: Pod) -> tuple[bool, int, float, float]:
    return pod.is_ready, int(pod.annotations.get(DELETION_COST, 0)), -pod.ready_at, -pod.created_at
