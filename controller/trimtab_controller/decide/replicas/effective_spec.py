"""The rules in force: the policy's, and what stays as the HPA was found.

The policy's defaults (2 to 10 replicas, CPU 70 %, memory 80 %) are for an HPA that Trimtab creates. An HPA that it finds keeps each
bound and each target that the policy does not name, and never gets a metric that it did not have.
"""

from __future__ import annotations

from typing import Any

from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.policy.scaling import UNREACHABLE_CPU_PERCENT, CpuTarget, ReplicaRange
from trimtab_controller.policy.schema import Demand, Scaling


def effective_scaling(view: ServiceView) -> Scaling | None:
    """The rules of this tick; None where the policy scales nothing."""
    spec = view.policy.spec
    return None if spec.scaling is None else resolve_scaling(spec.scaling, view.hpa, spins=spec.spins)


def resolve_scaling(rules: Scaling, hpa: HpaView | None, *, spins: bool) -> Scaling:
    """The policy's rules for the HPA that was found; None for one to create.

    Args:
        spins: the CPU of these servers says nothing about their load, so it scales them only where the policy says so.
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
    if hpa is not None and hpa.least is not None and "minReplicas" not in overrides:
        least = hpa.least and max(hpa.least, rules.min.floor)  # 0 lets it scale to zero whatever the policy names
        overrides["minReplicas"] = ReplicaRange.model_construct(from_=least, to=max(least, rules.min.ceiling))
    return rules.model_copy(update=overrides)


def _fixed_range(replicas: int) -> ReplicaRange:
    """Not checked as a policy: the HPA may have a minReplicas of 0."""
    return ReplicaRange.model_construct(from_=replicas, to=replicas)
