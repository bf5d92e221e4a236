"""An in-memory Kubernetes API with an HPA, a Deployment and three pods per policy, some of them malformed."""

import json
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any

from support.fuzz.mutation import TEXTS, mutate

from trimtab_common.errors import NotFound, Rejected

SHARED, HOSTILE_NAMESPACE = "models", "theirs"
"""A namespace that all teams share, and one in which a whole list response may be malformed."""
PODS = 3
CREATED = "2026-01-01T00:00:00Z"
_LIST = {"horizontalpodautoscalers": ("autoscaling/v2", "HorizontalPodAutoscalerList"), "pods": ("v1", "PodList")}
_ANNOTATIONS = ("trimtab/policy", "trimtab/original", "trimtab/paused", "trimtab/installation")
_MALFORMED_ANNOTATIONS = (
    "[" * 100_000,
    '{"minReplicas":1e999}',
    '{"minReplicas":true,"maxReplicas":true}',
    '{"minReplicas":1,"maxReplicas":1' + "0" * 400 + "}",
)


class FakeKubeApi:
    """A fake of the controller's Kubernetes client.

    Attributes:
        writes: each HPA that was written since `begin_tick`, as it was read, and what was applied.
    """

    def __init__(self, rng: Random, policies: Mapping[str, int], hostile: frozenset[str]) -> None:
        self._rng, self._hostile, self._number = rng, hostile, policies
        self._hpas = {key: _hpa(key) for key in policies}
        self._seen: dict[str, Any] = {}
        self.fuzzed_responses = 0
        self.writes: list[tuple[str, Mapping[str, Any] | None, Mapping[str, Any]]] = []

    def begin_tick(self) -> None:
        """Start a new tick. Within a tick, repeated reads return the same response."""
        self._seen, self.writes = {}, []

    def get(self, path: str, *, query: Mapping[str, str] | None = None, deadline: Any = None) -> dict[str, Any]:  # noqa: ARG002
        """Return an object or a list, or raise NotFound."""
        cache_key = f"{path}?{query}"
        if cache_key not in self._seen:
            self._seen[cache_key] = self._read(path, dict(query or {}))
        if self._seen[cache_key] is None:
            raise NotFound("Kubernetes", f"GET {path}: 404")
        response: dict[str, Any] = self._seen[cache_key]
        return response

    def apply(self, path: str, body: Mapping[str, Any], **_: Any) -> dict[str, Any]:
        """Record an apply of an HPA, and return the stored object."""
        json.dumps(body, allow_nan=False).encode()
        *_, namespace, _plural, name = path.split("/")
        key = f"{namespace}/{name}"
        self.writes.append((key, self._seen.get(f"{path}?None"), body))
        stored = self._hpas.get(key) or _hpa(key)
        stored = {**stored, "spec": {**stored["spec"], **body["spec"]}}
        self._hpas[key] = stored
        return stored

    def create(self, path: str, body: Mapping[str, Any], **_: Any) -> dict[str, Any]:
        """Validate an Event as the API server would, and return it."""
        json.dumps(body, allow_nan=False).encode()
        if len(body["note"].encode()) > 1024:
            raise Rejected("Kubernetes", f"POST {path}: 422 the note is too long")
        return dict(body)

    def patch_json(self, path: str, operations: Sequence[Mapping[str, Any]], **_: Any) -> dict[str, Any]:
        """Check that a JSON patch can be serialized, and return the object unchanged."""
        json.dumps(operations, allow_nan=False).encode()
        return self.get(path)

    def close(self) -> None:
        """Do nothing, as there are no connections."""

    def _read(self, path: str, query: Mapping[str, str]) -> Any:
        parts = path.split("/")
        namespace = parts[parts.index("namespaces") + 1]
        if path.endswith("/scale"):
            return self._maybe_mutate(f"{namespace}/{parts[-2]}", _scale(f"{namespace}/{parts[-2]}"))
        kind = next((kind for kind in _LIST if kind in parts), None)
        if kind is None:  # no other autoscaler is installed
            return None
        if parts[-1] != kind:
            return self._read_hpa(f"{namespace}/{parts[-1]}")
        if kind == "pods":
            services = (
                query["labelSelector"].removeprefix("app=").removeprefix("app in (").removesuffix(")").split(",")
                if "labelSelector" in query
                else [k.partition("/")[2] for k in self._policies_in(namespace)]
            )
            keys = [f"{namespace}/{service}" for service in services]
            items = [self._pod(key, pod) for key in keys for pod in build_pods(key, self._number.get(key, 99))]
        else:
            items = [hpa for key in self._policies_in(namespace) if (hpa := self._read_hpa(key)) is not None]
        api, name = _LIST[kind]
        response = {"apiVersion": api, "kind": name, "metadata": {}, "items": items}
        return (
            _object(mutate(self._rng, response), response)
            if namespace == HOSTILE_NAMESPACE and self._rng.random() < 0.1
            else response
        )

    def _policies_in(self, namespace: str) -> list[str]:
        return [key for key in self._hpas if key.startswith(f"{namespace}/")]

    def _pod(self, key: str, pod: dict[str, Any]) -> Any:
        """Possibly mutate a pod, preserving the name and UID that the API server controls."""
        mutated = self._maybe_mutate(key, pod)
        if isinstance(metadata := mutated.get("metadata"), dict):
            return {**mutated, "metadata": {**metadata, "name": pod["metadata"]["name"], "uid": pod["metadata"]["uid"]}}
        return mutated

    def _read_hpa(self, key: str) -> Any:
        """Return a policy's HPA, cached so that list and get agree within a tick."""
        if key not in self._seen:
            hpa = self._hpas.get(key)
            self._seen[key] = hpa and self._maybe_mutate(key, self._annotated(key, hpa))
        return self._seen[key]

    def _annotated(self, key: str, hpa: dict[str, Any]) -> dict[str, Any]:
        if key not in self._hostile or self._rng.random() < 0.5:
            return hpa
        annotations = {
            **hpa["metadata"]["annotations"],
            self._rng.choice(_ANNOTATIONS): self._rng.choice((*TEXTS, *_MALFORMED_ANNOTATIONS)),
        }
        return {**hpa, "metadata": {**hpa["metadata"], "annotations": annotations}}

    def _maybe_mutate(self, key: str, obj: Any) -> Any:
        self.fuzzed_responses += key in self._hostile
        return _object(mutate(self._rng, obj), obj) if key in self._hostile and self._rng.random() < 0.3 else obj


def _object(value: Any, fallback: dict[str, Any]) -> dict[str, Any]:
    """Return `value` if it is a JSON object, or else `fallback`. The real client returns only objects."""
    return value if isinstance(value, dict) else fallback


def build_pods(key: str, number: int) -> list[dict[str, Any]]:
    """Build the pods of one policy's Deployment."""
    name = key.partition("/")[2]
    ready = {"type": "Ready", "status": "True", "lastTransitionTime": CREATED}
    return [
        {
            "metadata": {
                "name": f"{name}-{n}",
                "uid": f"{key}-{n}",
                "creationTimestamp": CREATED,
                "labels": {"app": name, "pod-template-hash": "5d4f8c7b9"},
                "ownerReferences": [{"kind": "ReplicaSet", "name": f"{name}-5d4f8c7b9", "controller": True}],
            },
            "status": {
                "phase": "Running",
                "podIP": pod_address(number, n),
                "startTime": CREATED,
                "conditions": [ready],
            },
        }
        for n in range(1, PODS + 1)
    ]


def pod_address(number: int, pod: int) -> str:
    """Return the IP address of a policy's pod."""
    return f"10.0.{number}.{pod}"


def _scale(key: str) -> dict[str, Any]:
    name = key.partition("/")[2]
    status = {"replicas": PODS, "selector": f"app={name}"}
    metadata = {"name": name, "uid": f"{key}-uid"}
    return {
        "apiVersion": "autoscaling/v1",
        "kind": "Scale",
        "metadata": metadata,
        "spec": {"replicas": PODS},
        "status": status,
    }


def _hpa(key: str) -> dict[str, Any]:
    """Build an HPA as the controller would have created it."""
    namespace, _, name = key.partition("/")
    fields = {"f:spec": {"f:minReplicas": {}, "f:maxReplicas": {}, "f:metrics": {}}}
    manager = {
        "manager": "trimtab",
        "operation": "Apply",
        "time": CREATED,
        "fieldsType": "FieldsV1",
        "fieldsV1": fields,
    }
    target = {"type": "Utilization", "averageUtilization": 70}
    return {
        "apiVersion": "autoscaling/v2",
        "kind": "HorizontalPodAutoscaler",
        "metadata": {
            "name": name,
            "namespace": namespace,
            "uid": f"{key}-hpa",
            "resourceVersion": "1",
            "labels": {"app.kubernetes.io/managed-by": "trimtab"},
            "annotations": {"trimtab/policy": key},
            "managedFields": [manager],
        },
        "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": name},
            "minReplicas": 2,
            "maxReplicas": 10,
            "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": target}}],
        },
        "status": {
            "currentReplicas": PODS,
            "desiredReplicas": PODS,
            "conditions": [
                {"type": "ScalingActive", "status": "True", "reason": "ValidMetricFound", "message": "fine"}
            ],
            "currentMetrics": [
                {"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 50}}}
            ],
        },
    }
