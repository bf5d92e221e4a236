"""The fields of a ScaledObject with KEDA's defaults, and the objects that KEDA derives from it."""

import copy
from dataclasses import dataclass
from typing import Any

type Json = dict[str, Any]

VERSION = "keda.sh/v1alpha1"
FINALIZER = "finalizer.keda.sh"
NAME_LABEL = "scaledobject.keda.sh/name"
COMPOSITE_METRIC = "composite-metric"
PAUSED = "autoscaling.keda.sh/paused"
PAUSED_REPLICAS = f"{PAUSED}-replicas"
PAUSED_SCALE_IN = f"{PAUSED}-scale-in"
PAUSED_SCALE_OUT = f"{PAUSED}-scale-out"
PAUSED_DIRECTIONS = {PAUSED_SCALE_IN: "scaleDown", PAUSED_SCALE_OUT: "scaleUp"}
FALSE_SPELLINGS = frozenset({"0", "f", "F", "false", "False", "FALSE"})
"""What Go's `ParseBool` reads as false. KEDA takes any other value of an annotation for true."""

DEFAULT_MAX_REPLICAS = 100
DEFAULT_POLLING_SECONDS = 30
DEFAULT_COOLDOWN_SECONDS = 300

TARGET_FIELDS = {"prometheus": "threshold", "metrics-api": "targetValue"}
ACTIVATION_FIELDS = {"prometheus": "activationThreshold", "metrics-api": "activationTargetValue"}


@dataclass(frozen=True, slots=True)
class Metric:
    """One external metric of KEDA's HPA: a single trigger, or a formula over all of them."""

    name: str
    target: str
    target_type: str
    activation: float
    triggers: tuple[Json, ...]
    formula: str | None = None


@dataclass(frozen=True, slots=True)
class ScaledObject:
    """A ScaledObject as the API server returned it."""

    raw: Json

    @property
    def name(self) -> str:
        """Return the object's name."""
        return str(self.raw["metadata"]["name"])

    @property
    def namespace(self) -> str:
        """Return the object's namespace."""
        return str(self.raw["metadata"]["namespace"])

    @property
    def spec(self) -> Json:
        """Return the spec, without defaults."""
        return dict(self.raw["spec"])

    @property
    def annotations(self) -> dict[str, str]:
        """Return the object's annotations."""
        return dict(self.raw["metadata"].get("annotations", {}))

    @property
    def min_replicas(self) -> int:
        """Return `minReplicaCount`."""
        return int(self.spec.get("minReplicaCount", 0))

    @property
    def max_replicas(self) -> int:
        """Return `maxReplicaCount`."""
        return int(self.spec.get("maxReplicaCount", DEFAULT_MAX_REPLICAS))

    @property
    def idle_replicas(self) -> int | None:
        """Return `idleReplicaCount`, or None if it is not set."""
        return self.spec.get("idleReplicaCount")

    @property
    def polling_seconds(self) -> float:
        """Return `pollingInterval`."""
        return float(self.spec.get("pollingInterval", DEFAULT_POLLING_SECONDS))

    @property
    def cooldown_seconds(self) -> float:
        """Return `cooldownPeriod`."""
        return float(self.spec.get("cooldownPeriod", DEFAULT_COOLDOWN_SECONDS))

    @property
    def target(self) -> Json:
        """Return the reference to the workload."""
        return {"apiVersion": "apps/v1", "kind": "Deployment", **self.spec["scaleTargetRef"]}

    @property
    def hpa_config(self) -> Json:
        """Return `advanced.horizontalPodAutoscalerConfig`."""
        return dict(self.spec.get("advanced", {}).get("horizontalPodAutoscalerConfig", {}))

    @property
    def hpa_name(self) -> str:
        """Return the name of the HPA that KEDA creates."""
        return str(self.hpa_config.get("name", f"keda-hpa-{self.name}"))

    @property
    def hpas_path(self) -> str:
        """Return the API path of the HPAs in the object's namespace."""
        return f"/apis/autoscaling/v2/namespaces/{self.namespace}/horizontalpodautoscalers"

    @property
    def is_paused(self) -> bool:
        """Return whether an annotation stops all autoscaling."""
        return self.has_flag(PAUSED) or PAUSED_REPLICAS in self.annotations

    def has_flag(self, annotation: str) -> bool:
        """Return whether a boolean annotation is present and true."""
        return self.annotations.get(annotation, "false") not in FALSE_SPELLINGS

    @property
    def trigger_metric_names(self) -> list[str]:
        """Return the metric name of each trigger. As in KEDA, it starts with the trigger's index."""
        return [f"s{index}-{self.name}" for index in range(len(self.spec["triggers"]))]

    @property
    def metrics(self) -> list[Metric]:
        """Return one metric per trigger, or only the composite metric if there are `scalingModifiers`."""
        triggers = self.spec["triggers"]
        if unsupported := {trigger["type"] for trigger in triggers} - TARGET_FIELDS.keys():
            raise NotImplementedError(f"the KEDA stand-in has no scaler for: {', '.join(sorted(unsupported))}")
        modifiers = self.spec.get("advanced", {}).get("scalingModifiers")
        if not modifiers:
            return list(map(_trigger_metric, self.trigger_metric_names, triggers, strict=False))
        composite = Metric(
            name=COMPOSITE_METRIC,
            target=modifiers["target"],
            target_type=modifiers.get("metricType", "AverageValue"),
            activation=float(modifiers.get("activationTarget", 0)),
            triggers=tuple(triggers),
            formula=modifiers["formula"],
        )
        return [composite]


def collection_path(namespace: str | None) -> str:
    """Return the API path of the ScaledObjects in a namespace, or in all of them for None."""
    scope = "" if namespace is None else f"/namespaces/{namespace}"
    return f"/apis/{VERSION}{scope}/scaledobjects"


def _trigger_metric(name: str, trigger: Json) -> Metric:
    metadata = trigger["metadata"]
    return Metric(
        name=name,
        target=metadata[TARGET_FIELDS[trigger["type"]]],
        target_type=trigger.get("metricType", "AverageValue"),
        activation=float(metadata.get(ACTIVATION_FIELDS[trigger["type"]], 0)),
        triggers=(trigger,),
    )


def build_adopted(scaled: ScaledObject) -> Json | None:
    """Return the object that KEDA writes back with its finalizer and label; None if it has both already.

    KEDA serializes Go structs with `omitempty`, so the write drops trigger fields that are false or empty.
    """
    adopted = copy.deepcopy(scaled.raw)
    finalizers = adopted["metadata"].setdefault("finalizers", [])
    labels = adopted["metadata"].setdefault("labels", {})
    if FINALIZER in finalizers and NAME_LABEL in labels:
        return None
    if FINALIZER not in finalizers:
        finalizers.append(FINALIZER)
    labels[NAME_LABEL] = scaled.name
    adopted["spec"]["triggers"] = [
        {field: value for field, value in trigger.items() if value is not False and value != ""}
        for trigger in scaled.spec["triggers"]
    ]
    return adopted


def build_hpa(scaled: ScaledObject) -> Json:
    """Return the HPA that KEDA maintains for a ScaledObject."""
    metadata = scaled.raw["metadata"]
    owner = {"apiVersion": VERSION, "kind": "ScaledObject", "name": scaled.name, "uid": metadata["uid"]}
    labels = {**metadata.get("labels", {}), "app.kubernetes.io/managed-by": "keda-operator", NAME_LABEL: scaled.name}
    spec = {
        "scaleTargetRef": scaled.target,
        "minReplicas": max(1, scaled.min_replicas),
        "maxReplicas": scaled.max_replicas,
        "metrics": [_build_metric_spec(metric) for metric in scaled.metrics],
    }
    if behavior := build_behavior(scaled):
        spec["behavior"] = behavior
    return {
        "apiVersion": "autoscaling/v2",
        "kind": "HorizontalPodAutoscaler",
        "metadata": {
            "name": scaled.hpa_name,
            "labels": labels,
            "annotations": scaled.annotations,
            "ownerReferences": [{**owner, "controller": True}],
        },
        "spec": spec,
    }


def _build_metric_spec(metric: Metric) -> Json:
    field = "averageValue" if metric.target_type == "AverageValue" else "value"
    target = {"type": metric.target_type, field: metric.target}
    return {"type": "External", "external": {"metric": {"name": metric.name}, "target": target}}


def build_behavior(scaled: ScaledObject) -> Json:
    """Return the `behavior` of KEDA's HPA, in which a one-way pause disables its direction."""
    behavior: Json = copy.deepcopy(scaled.hpa_config.get("behavior", {}))
    for annotation, direction in PAUSED_DIRECTIONS.items():
        if scaled.has_flag(annotation):
            behavior.setdefault(direction, {})["selectPolicy"] = "Disabled"
    return behavior
