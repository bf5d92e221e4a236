"""Combine the policy's scaling rules with the HPA that exists.

The policy's defaults (2 to 10 replicas, CPU 70 %, memory 80 %) apply only to an HPA that Trimtab creates. An adopted
HPA keeps every bound and target that the policy does not name, and gains no metric.
"""

from __future__ import annotations

from typing import Any

from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.policy.scaling import UNREACHABLE_CPU_PERCENT, CpuTarget, ReplicaRange, Steps
from trimtab_controller.policy.schema import Demand, Scaling

ADMISSION_STEPS = Steps.model_validate({"replicas": 4, "percent": 50, "every": "15s"})
"""The default with admission control. It caps the autoscaler's own metric, so the bounds must rise quickly."""


def effective_scaling(view: ServiceView) -> Scaling | None:
    """Return the scaling rules in force for this tick, or None if the policy has no `scaling` section."""
    spec = view.policy.spec
    if spec.scaling is None:
        return None
    rules = resolve_scaling(spec.scaling, view.hpa, spins=spec.spins)
    if spec.queues_at_gateways and "steps" not in spec.scaling.model_fields_set:
        return rules.model_copy(update={"steps": ADMISSION_STEPS})
    return rules


def resolve_scaling(rules: Scaling, hpa: HpaView | None, *, spins: bool) -> Scaling:
    """Return the policy's scaling rules, completed with the bounds of the existing HPA and the defaults for LLM
    servers.

    Args:
        hpa: the existing HPA; None if one is to be created.
        spins: whether the servers busy-wait, so that their CPU usage says nothing about their load.
    """
    named, created = rules.model_fields_set, hpa is None or hpa.created
    overrides: dict[str, Any] = {}
    if spins and created:
        overrides |= {"cpu": CpuTarget(target=UNREACHABLE_CPU_PERCENT), "memory": None}
    if spins and (created or "minReplicas" in named):
        overrides["demand"] = Demand()
    if hpa is not None and not created:
        overrides |= {
            "minReplicas": _fixed_range(hpa.spec.min_replicas),
            "maxReplicas": _fixed_range(hpa.spec.max_replicas),
        }
    overrides = {field: rule for field, rule in overrides.items() if field not in named}
    if hpa is not None and hpa.idle_min_replicas is not None and "minReplicas" not in overrides:
        scales_to_zero = hpa.idle_min_replicas == 0
        lowest = 0 if scales_to_zero else max(hpa.idle_min_replicas, rules.min.floor)
        overrides["minReplicas"] = ReplicaRange.model_construct(from_=lowest, to=max(lowest, rules.min.ceiling))
    return rules.model_copy(update=overrides)


def _fixed_range(replicas: int) -> ReplicaRange:
    """Return a range that holds a bound at one value. It skips validation, because an HPA's minimum may be 0."""
    return ReplicaRange.model_construct(from_=replicas, to=replicas)
