"""The kinds of autoscaler that Trimtab can manage: HPA, KEDA's ScaledObject and AIBrix's PodAutoscaler.

One set of functions handles all of them, using an HPA's field names and translating them through this table. A new kind
needs an entry here, and RBAC in `manifests/`.
"""

from collections.abc import Mapping
from dataclasses import dataclass

BOUNDS = ("minReplicas", "maxReplicas")
FIELDS = (*BOUNDS, "metrics")
"""What Trimtab may move, as an HPA names it."""


@dataclass(frozen=True, slots=True)
class ScalerKind:
    """A kind of autoscaler and its field names. The defaults describe an HPA, and `KINDS` has the others.

    Args:
        by: the project whose controller acts on it.
        word: its name in messages. In lower case, kubectl accepts it.
        min: the spec field for the minimum replicas.
        max: the spec field for the maximum replicas.
        metrics: the spec field for the scaling metrics.
        shares: whether another manager's hold on its metrics also stops Trimtab from moving the bounds.
        default_min: the minimum if the spec omits it.
        default_max: the maximum if the spec omits it.
        current: the status field for the current replicas.
        desired: the status field for the desired replicas.
        makes: the name of its generated HPA, if its status does not give that.
        part: the field that restricts it to a part of its workload. Such an object is left alone.
        sleeps: whether it supports scale to zero with `idleAfter`.
    """

    by: str = "Kubernetes"
    word: str = "HPA"
    api: str = "autoscaling/v2"
    kind: str = "HorizontalPodAutoscaler"
    plural: str = "horizontalpodautoscalers"
    min: str = "minReplicas"
    max: str = "maxReplicas"
    metrics: str = "metrics"
    shares: bool = True
    default_min: int = 1
    default_max: int = 0  # an HPA always gives its own
    current: str = "currentReplicas"
    desired: str = "desiredReplicas"
    makes: str = ""
    part: str = ""
    sleeps: bool = True

    @property
    def names(self) -> Mapping[str, str]:
        """Return this kind's name for each of the HPA fields minReplicas, maxReplicas and metrics."""
        return {"minReplicas": self.min, "maxReplicas": self.max, "metrics": self.metrics}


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
