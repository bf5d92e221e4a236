"""The kinds of object that bound the replicas of a workload: a HorizontalPodAutoscaler, and others, from most of which one is made.

All kinds are read and written by the same functions. They name the fields as an HPA does, and look up here how an object calls them.
A new kind is a `ScalerKind` in this table, and its rights in `manifests/` and the chart.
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
    least=0,
    most=100,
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
"""An HPA first, as some kinds make one for each object."""
