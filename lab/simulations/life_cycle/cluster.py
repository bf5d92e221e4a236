"""The emulator's API without HTTP, one Deployment's pods, and the manifests of its autoscaler."""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Any

from lab.clock import VirtualClock
from lab.cluster.api import JSON_PATCH, ApiError
from lab.cluster.emulator.server import Request, Router
from lab.cluster.emulator.store import Object, Store
from lab.cluster.keda.objects import ScaledObject, build_hpa
from lab.simulations.life_cycle.scenes import LifeCycleScene
from trimtab_common.http_limits import error_type_for_status
from trimtab_common.kubernetes.client import SYSTEM, FieldConflict, KubeApi

NAMESPACE = "models"
NAME = "model"
KEY = f"{NAMESPACE}/{NAME}"
LABELS = {"app": NAME}
PODS_PATH = f"/api/v1/namespaces/{NAMESPACE}/pods"
HPAS = "horizontalpodautoscalers"
MAX_REPLICAS = 6
DISCOVERY = {"resources": [{"name": "deployments", "kind": "Deployment"}]}
NUMBER = f'trimtab_desired_replicas{{policy="{KEY}"}}'
TRIGGERS = {
    "direct": {"type": "metrics-api", "metadata": {"valueLocation": NUMBER, "targetValue": "1"}},
    "prometheus": {"type": "prometheus", "metadata": {"query": f"max({NUMBER})", "threshold": "1"}},
    "servers": {"type": "prometheus", "metadata": {"query": "sum(requests_running)", "threshold": "1"}},
}
OFFICE_HOURS = {"type": "prometheus", "metadata": {"query": "office_hours", "threshold": "1"}}
BOUNDS = {
    "zero": {"minReplicaCount": 0},
    "one": {"minReplicaCount": 1},
    "idle": {"minReplicaCount": 1, "idleReplicaCount": 0},
}


@dataclass(frozen=True)
class Pod:
    """One server, with Unix times."""

    name: str
    created_at: float
    ready_at: float
    ip: str


class Cluster(KubeApi):
    """Answers the real client's calls, and keeps as many pods as the Deployment requests.

    Attributes:
        scaler_resource: that of the user's autoscaler.
        hpa_name: the name of the HPA, which KEDA may have made.
        is_down: whether all servers fail their readiness probes.
        has_writes: whether the controller has changed the autoscaler or the workload.
    """

    def __init__(self, scene: LifeCycleScene, clock: VirtualClock) -> None:
        self._scene = scene
        self._clock = clock
        self._created_pods = 0
        self._read_version = ""
        self._responses: dict[str, Object] = {}
        self.store = Store()
        self._router = Router(self.store)
        self.pods = [Pod("first", clock.time() - 3600, clock.time() - 3600 + scene.startup_seconds, "10.0.0.1")]
        self.is_down = False
        self.has_writes = False
        deployment = {"metadata": {"name": NAME}, "spec": {"selector": {"matchLabels": LABELS}}}
        self.store.create("deployments", NAMESPACE, deployment, "kubectl")
        self._update_pods()
        self.scaler_resource = "scaledobjects" if scene.trigger else HPAS
        self.store.apply(self.scaler_resource, NAMESPACE, NAME, {"spec": _build_scaler_spec(scene)}, "kubectl")
        self.hpa_name = NAME
        if scene.trigger:
            made = self.store.create(HPAS, NAMESPACE, build_hpa(ScaledObject(self.read_scaler())), "keda")
            self.hpa_name = made["metadata"]["name"]
            self.store.set_status("scaledobjects", NAMESPACE, NAME, {"hpaName": self.hpa_name})

    @property
    def ready_pods(self) -> list[Pod]:
        """The pods whose server has started, and is up."""
        return [] if self.is_down else [pod for pod in self.pods if pod.ready_at <= self._clock.time()]

    def close(self) -> None:
        """Do nothing, as there are no connections."""

    def read_scaler(self) -> Object:
        """Return the user's HPA or ScaledObject, which the caller must not change."""
        api = "keda.sh/v1alpha1" if self._scene.trigger else "autoscaling/v2"
        return self._read(f"/apis/{api}/namespaces/{NAMESPACE}/{self.scaler_resource}/{NAME}", {})

    def annotate(self, name: str, value: str | None) -> None:
        """Set an annotation on the user's autoscaler, or remove it."""
        patch = {"metadata": {"annotations": {name: value}}}
        self.store.merge(self.scaler_resource, NAMESPACE, NAME, patch, "trimtab-user")

    def scale(self, replicas: int, manager: str) -> None:
        """Set the Deployment's replicas."""
        if replicas != len(self.pods):
            self.store.merge("deployments", NAMESPACE, NAME, {"spec": {"replicas": replicas}}, manager)
            self._update_pods()

    def _update_pods(self) -> None:
        replicas = self.store.get("deployments", NAMESPACE, NAME)["spec"]["replicas"]
        now = self._clock.time()
        del self.pods[replicas:]
        while len(self.pods) < replicas:
            self._created_pods += 1
            ip = f"10.0.1.{self._created_pods}"  # only a name, to which nothing connects
            self.pods.append(Pod(f"pod-{self._created_pods}", now, now + self._scene.startup_seconds, ip))
        self.store.set_status("deployments", NAMESPACE, NAME, {"replicas": replicas})

    def _describe(self, pod: Pod) -> Object:
        is_ready = pod in self.ready_pods
        metadata = {
            "name": pod.name,
            "namespace": NAMESPACE,
            "uid": pod.name,
            "labels": LABELS | {"pod-template-hash": "abc"},
            "ownerReferences": [{"kind": "ReplicaSet", "name": f"{NAME}-abc", "controller": True}],
            "creationTimestamp": _format_time(pod.created_at),
        }
        changed_at = _format_time(pod.ready_at if is_ready else pod.created_at)
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": changed_at}
        status = {"phase": "Running", "podIP": pod.ip, "conditions": [ready]}
        return {"metadata": metadata, "spec": {"containers": [{"name": NAME}]}, "status": status}

    def _call(
        self,
        method: str,
        path: str,
        *,
        body: Any = None,
        query: Mapping[str, str] | None = None,
        content_type: str = "application/json",
        **_: Any,
    ) -> Object:
        if path == "/apis/apps/v1":
            return DISCOVERY
        if path == PODS_PATH:
            is_selected = (query or {}).get("labelSelector") in {None, f"app={NAME}"}
            return {"items": [self._describe(pod) for pod in self.pods if is_selected]}
        if method == "GET":
            return self._read(path, query or {})
        if content_type == JSON_PATCH:
            patched = _apply_json_patch(deepcopy(self._read(path, {})), body)
            return self._call("PUT", path, body=patched, query=query)
        response = self._answer(Request(method, path, dict(query or {}), body, content_type, ""))
        if not path.endswith("/events") and "dryRun" not in (query or {}):
            self.has_writes = True
            self._update_pods()
        return response

    def _read(self, path: str, query: Mapping[str, str]) -> Object:
        """Answer a GET from a cache, because a copy for each would take most of the CPU time."""
        if self._read_version != self.store.version:
            self._read_version = self.store.version
            self._responses = {}
        key = f"{path} {query}"
        if key not in self._responses:
            self._responses[key] = self._answer(Request("GET", path, dict(query), None, "", ""))
        return self._responses[key]

    def _answer(self, request: Request) -> Object:
        try:
            response: Object = self._router.answer(request)[1]
        except ApiError as error:
            if error.status == HTTPStatus.CONFLICT and error.causes:
                managers = tuple(cause["message"].split('"')[1] for cause in error.causes)
                raise FieldConflict(error.message, managers, ()) from error
            raise error_type_for_status(error.status)(SYSTEM, error.message) from error
        return response


def _build_scaler_spec(scene: LifeCycleScene) -> Object:
    target = {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": NAME}}
    if not scene.trigger:
        return {**target, "minReplicas": 1, "maxReplicas": MAX_REPLICAS}
    triggers = [TRIGGERS[scene.trigger]]
    if scene.second_trigger:
        triggers.insert(0 if scene.second_trigger == "first" else 1, OFFICE_HOURS)
    return {
        **target,
        **BOUNDS[scene.bounds],
        "maxReplicaCount": MAX_REPLICAS,
        "pollingInterval": scene.polling_seconds,
        "cooldownPeriod": scene.cooldown_seconds,
        "triggers": triggers,
    }


def _format_time(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _apply_json_patch(document: Object, operations: Sequence[Object]) -> Object:
    """Apply the operations in place. A `test` always holds, because nothing runs concurrently."""
    for operation in operations:
        *parents, name = (part.replace("~1", "/") for part in operation["path"].split("/")[1:])
        parent: Any = document
        for part in parents:
            parent = parent[part]
        if operation["op"] == "remove":
            del parent[int(name) if isinstance(parent, list) else name]
        elif operation["op"] != "test":
            parent[name] = operation["value"]
    return document
