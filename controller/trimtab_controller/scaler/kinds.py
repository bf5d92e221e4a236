"""The kinds of autoscaler that Trimtab can manage: HPA, KEDA's ScaledObject and AIBrix's PodAutoscaler.

One set of functions handles all of them, using an HPA's field names and translating them through this table. A new kind
needs an entry here, and RBAC in `manifests/`.
"""

from __future__ import annotations

from trimtab_controller.model.snapshot import ScalerKind

BOUNDS = ("minReplicas", "maxReplicas")
FIELDS = (*BOUNDS, "metrics")
"""What Trimtab may move, as an HPA names it."""

HPA = ScalerKind()
SCALED_OBJECT = ScalerKind(
    "KEDA",
    "ScaledObject",
    "keda.sh/v1alpha1",
    "ScaledObject",
    "scaledobjects",
    "minReplicaCount",
    "maxReplicaCount",
    "triggers",
    shares=False,
    default_min=0,
    default_max=100,
)
POD_AUTOSCALER = ScalerKind(
    "AIBrix",
    "PodAutoscaler",
    "autoscaling.aibrix.ai/v1alpha1",
    "PodAutoscaler",
    "podautoscalers",
    metrics="metricsSources",
    shares=False,
    current="actualScale",
    desired="desiredScale",
    makes="{name}-hpa",
    part="subTargetSelector",
    sleeps=False,
)
"""Makes an HPA, or sets the replicas itself, by its `scalingStrategy`."""
KINDS = {scaler.kind: scaler for scaler in (HPA, SCALED_OBJECT, POD_AUTOSCALER)}
"""By kind. The HPA comes first, because the other kinds generate one."""
