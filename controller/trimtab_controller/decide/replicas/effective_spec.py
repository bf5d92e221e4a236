"""Combine the policy's scaling rules with the HPA that exists.

The policy's defaults (2 to 10 replicas, and `default_targets`) apply only to an HPA that Trimtab creates. An adopted
HPA keeps every bound and target that the policy does not name, and gains no metric. With a latency target, its
own minimum is the floor from which load raises it.
"""

from typing import Any

from trimtab_common.policy.scaling import ReplicaRange, Steps
from trimtab_common.policy.scaling_section import Demand, Scaling
from trimtab_common.policy.schema import Spec
from trimtab_controller.decide.replicas.default_targets import default_targets
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.hpa_documents.parse import original_values, owners_minimum
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import HpaView

ADMISSION_STEPS = Steps.model_validate({"replicas": 4, "percent": 50, "every": "15s"})
"""The default with admission control. It caps the autoscaler's own metric, so the bounds must rise quickly."""
FAST_STEPS = Steps.model_validate({"replicas": 10, "percent": 100, "every": "5s", "lowerEvery": "1m"})
"""The default where the load is counted exactly, or a surge shows its size. Small steps would only delay replicas."""


def effective_scaling(
    view: ServiceView, *, is_counted_exactly: bool = False, has_gateways: bool = False
) -> Scaling | None:
    """Return the scaling rules in force for this tick, or None if the policy has no `scaling` section.

    Args:
        has_gateways: whether gateways recently reported the service, even if their counts do not size it now.
    """
    spec, hpa = view.policy.spec, view.hpa
    stated = spec.scaling
    if stated is None:
        return None
    rules = _with_default_pace(view, stated, is_counted_exactly=is_counted_exactly)
    if hpa is not None and not hpa.created:
        return rules
    # A gap in the gateways' counts must not bring back the targets that they have replaced.
    has_lost_default = hpa is not None and hpa.spec.target("memory") is None
    was_counted = has_gateways and has_lost_default and "demand" not in stated.model_fields_set
    is_sized_by_load = rules.demand is not None or was_counted
    requests = None if view.scale is None else view.scale.requests
    return rules.model_copy(update=default_targets(stated, spec, hpa, requests, is_sized_by_load=is_sized_by_load))


def with_fast_steps(view: ServiceView, rules: Scaling) -> Scaling:
    """Return the rules with `FAST_STEPS`, unless the policy states its own steps."""
    stated = view.policy.spec.scaling
    return (
        rules
        if stated is None or "steps" in stated.model_fields_set
        else rules.model_copy(update={"steps": FAST_STEPS})
    )


def resolve_scaling(stated: Scaling, hpa: HpaView | None, spec: Spec) -> Scaling:
    """Return the scaling rules for a backtest, which knows neither the pods nor the gateways.

    Args:
        hpa: the existing HPA; None if one is to be created.
    """
    rules = _with_bounds_and_demand(stated, hpa, spec)
    if hpa is not None and not hpa.created:
        return rules
    return rules.model_copy(update=default_targets(stated, spec, hpa, None, is_sized_by_load=rules.demand is not None))


def _with_default_pace(view: ServiceView, stated: Scaling, *, is_counted_exactly: bool) -> Scaling:
    """Return the rules with their bounds, and the demand and steps that suit the source of the load's figures."""
    spec = view.policy.spec
    rules = _with_bounds_and_demand(stated, view.hpa, spec)
    if is_counted_exactly and why_minimum_is_not_managed(view) is None:
        defaults = {"demand": Demand(), "steps": FAST_STEPS}
        unnamed = {field: rule for field, rule in defaults.items() if field not in stated.model_fields_set}
        if rules.demand is not None or "demand" in unnamed:
            return rules.model_copy(update=unnamed)
    if spec.queues_at_gateways and "steps" not in stated.model_fields_set:
        return rules.model_copy(update={"steps": ADMISSION_STEPS})
    return rules


def _with_bounds_and_demand(rules: Scaling, hpa: HpaView | None, spec: Spec) -> Scaling:
    """Return the rules, completed with the bounds of the existing HPA and the default for `demand`."""
    named, created = rules.model_fields_set, hpa is None or hpa.created
    overrides: dict[str, Any] = {}
    if spec.has_demand_by_default and (created or rules.manages_minimum):
        overrides["demand"] = Demand()
    if hpa is not None and not created:
        overrides |= {
            "minReplicas": _fixed_range(hpa.spec.min_replicas),
            "maxReplicas": _fixed_range(hpa.spec.max_replicas),
        }
        if rules.gpuPool is not None:
            overrides["maxReplicas"] = _fixed_range(_maximum_before_pool(rules, hpa))
        if rules.inherits_minimum:
            floor = owners_minimum(hpa)
            ceiling = rules.max.ceiling if "maxReplicas" in named else overrides["maxReplicas"].to
            overrides["minReplicas"] = ReplicaRange.model_construct(from_=floor, to=max(floor, ceiling))
    overrides = {field: rule for field, rule in overrides.items() if field not in named}
    if hpa is not None and hpa.has_native_zero:
        if "minReplicas" in overrides:  # a floor that the policy states binds, as with any other HPA
            overrides["minReplicas"] = _range_above_native_zero(overrides["minReplicas"], hpa, spec)
    elif hpa is not None and hpa.idle_min_replicas is not None and "minReplicas" not in overrides:
        scales_to_zero = hpa.idle_min_replicas == 0
        lowest = 0 if scales_to_zero else max(hpa.idle_min_replicas, rules.min.floor)
        overrides["minReplicas"] = ReplicaRange.model_construct(from_=lowest, to=max(lowest, rules.min.ceiling))
    return rules.model_copy(update=overrides)


def _range_above_native_zero(inherited: ReplicaRange, hpa: HpaView, spec: Spec) -> ReplicaRange:
    """Return a range for minReplicas that has room for one replica. With `idleAfter`, only Trimtab scales to zero."""
    floor = max(owners_minimum(hpa), 1 if spec.sleeps else 0)
    return ReplicaRange.model_construct(from_=floor, to=max(floor, inherited.to, 1))


def why_minimum_is_not_managed(view: ServiceView) -> Reason | None:
    """Return a reason if an adopted HPA keeps its own minReplicas, because the policy sets none."""
    stated = view.policy.spec.scaling
    if stated is None or view.hpa is None or view.hpa.created or stated.manages_minimum:
        return None
    return Code.MinimumNotManaged(what=stated.scaler.word)


def _maximum_before_pool(rules: Scaling, hpa: HpaView) -> int:
    """Return the maxReplicas that the HPA's owner chose. Once it is adopted, its current value is only a grant."""
    if original := original_values(hpa):
        return int(original["maxReplicas"])
    return max(hpa.spec.max_replicas, rules.max.ceiling) if hpa.adopted else hpa.spec.max_replicas


def _fixed_range(replicas: int) -> ReplicaRange:
    """Return a range that holds a bound at one value. It skips validation, because an HPA's minimum may be 0."""
    return ReplicaRange.model_construct(from_=replicas, to=replicas)
