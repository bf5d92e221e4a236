"""The resource kinds that the emulator supports, with their defaults and validation rules."""

from dataclasses import dataclass
from typing import Any

from lab.cluster.api import ApiError


@dataclass(frozen=True, slots=True)
class Kind:
    """One resource. `group` is empty for the core API."""

    resource: str
    kind: str
    group: str = ""
    version: str = "v1"
    namespaced: bool = True
    is_custom: bool = False

    @property
    def api_version(self) -> str:
        """`apps/v1`, `v1`."""
        return f"{self.group}/{self.version}" if self.group else self.version

    @property
    def qualified(self) -> str:
        """`deployments.apps`, `pods`: as in error messages."""
        return f"{self.resource}.{self.group}" if self.group else self.resource


_ALL = (
    Kind("namespaces", "Namespace", namespaced=False),
    Kind("nodes", "Node", namespaced=False),
    Kind("pods", "Pod"),
    Kind("services", "Service"),
    Kind("resourcequotas", "ResourceQuota"),
    Kind("configmaps", "ConfigMap"),
    Kind("serviceaccounts", "ServiceAccount"),
    Kind("events", "Event"),
    Kind("events", "Event", "events.k8s.io"),
    Kind("leases", "Lease", "coordination.k8s.io"),
    Kind("deployments", "Deployment", "apps"),
    Kind("statefulsets", "StatefulSet", "apps"),
    Kind("replicasets", "ReplicaSet", "apps"),
    Kind("horizontalpodautoscalers", "HorizontalPodAutoscaler", "autoscaling", "v2"),
    Kind("scaledobjects", "ScaledObject", "keda.sh", "v1alpha1", is_custom=True),
)
# Reversed so that the first entry for a resource wins: Events are stored under the core API.
KINDS = {kind.resource: kind for kind in reversed(_ALL)}
SERVED = {(kind.group, kind.version, kind.resource): kind for kind in _ALL}
_EVENT_NAMES = (("note", "message"), ("regarding", "involvedObject"), ("reportingController", "reportingComponent"))
_EVENT_NEEDS = ("eventTime", "reportingController", "reportingInstance", "action", "reason", "type")
SCALABLE = ("deployments", "statefulsets", "replicasets")
_CPU = {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}}


def apply_defaults(resource: str, new: dict[str, Any]) -> None:
    """Apply the API server's defaults to an object, in place."""
    if resource == "horizontalpodautoscalers":
        spec = new.setdefault("spec", {})
        spec.setdefault("minReplicas", 1)
        if not spec.get("metrics"):
            spec["metrics"] = [_CPU]
        new.setdefault("status", {"desiredReplicas": 0, "currentMetrics": None})
    elif resource in SCALABLE:
        new.setdefault("spec", {}).setdefault("replicas", 1)
        new.setdefault("status", {})
    elif resource == "pods":
        new.setdefault("status", {"phase": "Pending"})
    elif resource == "events":
        # events.k8s.io and the core API expose the same object under different field names.
        for events_field, core in _EVENT_NAMES:
            if events_field in new and core not in new:
                new[core] = new[events_field]
            elif core in new and events_field not in new:
                new[events_field] = new[core]


def validate(resource: str, new: dict[str, Any]) -> None:
    """Raise ApiError 422, naming the field, if a real API server would reject the object."""
    meta, spec = new.get("metadata", {}), new.get("spec", {})
    errors = [] if meta.get("name") else ["metadata.name: Required value: name or generateName is required"]
    if resource == "horizontalpodautoscalers":
        errors += _validate_hpa(spec)
    elif resource in SCALABLE and (not isinstance(spec["replicas"], int) or spec["replicas"] < 0):
        errors.append(f"spec.replicas: Invalid value: {spec['replicas']}: must be greater than or equal to 0")
    if errors:
        text = errors[0] if len(errors) == 1 else f"[{', '.join(errors)}]"
        raise ApiError(
            422,
            "Invalid",
            f'{KINDS[resource].kind}.{KINDS[resource].group} "{meta.get("name", "")}" is invalid: {text}',
        )


def validate_new_event(event: dict[str, Any]) -> None:
    """Raise ApiError 422 if an Event lacks a field that events.k8s.io requires."""
    missing = [key for key in _EVENT_NEEDS if not event.get(key)]
    if missing:
        name = event.get("metadata", {}).get("name", "")
        raise ApiError(422, "Invalid", f'Event.events.k8s.io "{name}" is invalid: {missing[0]}: Required value')


def _validate_hpa(spec: dict[str, Any]) -> list[str]:
    errors = []
    min_replicas, max_replicas = spec["minReplicas"], spec.get("maxReplicas", 0)
    target = spec.get("scaleTargetRef", {})
    errors += [f"spec.scaleTargetRef.{key}: Required value" for key in ("kind", "name") if not target.get(key)]
    if max_replicas < 1:
        errors.append(f"spec.maxReplicas: Invalid value: {max_replicas}: must be greater than 0")
    if min_replicas < 1 and all(metric.get("type") in ("Resource", "ContainerResource") for metric in spec["metrics"]):
        errors.append(f"spec.minReplicas: Invalid value: {min_replicas}: must be greater than or equal to 1")
    elif max_replicas < min_replicas:
        errors.append(
            f"spec.maxReplicas: Invalid value: {max_replicas}: must be greater than or equal to `minReplicas`"
        )
    for index, metric in enumerate(spec["metrics"]):
        utilization = metric.get("resource", {}).get("target", {}).get("averageUtilization")
        if utilization is not None and utilization < 1:
            where = f"spec.metrics[{index}].resource.target.averageUtilization"
            errors.append(f"{where}: Invalid value: {utilization}: must be greater than 0")
    return errors
