"""Tell whether an autoscaler is about to remove pods. It is read from the objects, so a new leader knows it too."""

from trimtab_controller.hpa_documents.own_metric import reads_trimtab
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.snapshot import HpaView

_WANTS_FEWER = frozenset({"TooFewReplicas", "ScaleDownStabilized", "ScaleDownLimit"})
"""The reasons of an HPA's conditions while its metrics ask for fewer replicas than it allows."""


def expects_scale_down(plan: Plan, hpa: HpaView, replicas: int) -> bool:
    """Return whether the autoscaler may soon request fewer than `replicas`, once the plan is applied."""
    bounds = hpa.spec if plan.hpa is None else plan.hpa.after
    if replicas <= max(bounds.min_replicas, 1):
        return False
    counts = (bounds.max_replicas, hpa.desired_replicas, plan.desired_replicas if reads_trimtab(hpa) else None)
    return (
        plan.resize is not None
        or bounds.min_replicas < hpa.spec.min_replicas
        or any(count < replicas for count in counts if count)
        or any(condition.reason in _WANTS_FEWER for condition in hpa.conditions)
    )
