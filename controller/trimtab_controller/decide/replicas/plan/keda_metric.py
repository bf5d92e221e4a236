"""The value of `trimtab_desired_replicas`, on which KEDA can scale a workload."""

from __future__ import annotations

from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.scaler_kinds import HPA
from trimtab_controller.decide.replicas.measure.server_queues import has_backlog
from trimtab_controller.decide.replicas.size.demand import DemandEstimate
from trimtab_controller.decide.replicas.size.floor import Floor
from trimtab_controller.decide.view import ServiceView


def desired_replicas(
    view: ServiceView,
    rules: Scaling,
    demand: DemandEstimate,
    required: Floor | None,
    scale_in_floor: Floor | None,
    *,
    under_pressure: bool,
) -> int | None:
    """Return the replicas that the service needs now, or None if neither demand nor the replica count is known.

    KEDA treats a missing series as an error or as zero, so missing data must not remove the value. It then stays at the
    current replica count or above.

    Args:
        required: the replicas that a schedule or an overload at the gateways asks for.
        scale_in_floor: the replicas that stay for their open work or their prefix caches.
        under_pressure: whether the SLO is being missed in a way that more replicas would fix.
    """
    required_replicas = 0 if required is None else required.replicas
    needed = max(required_replicas, 0 if demand.floor is None else demand.floor.replicas)
    if demand.is_complete:
        kept = max(demand.state.stabilized_replicas, 0 if scale_in_floor is None else scale_in_floor.replicas)
        return _clamp(max(needed, kept), view, rules)
    if view.scale is None:
        return None
    if view.scale.spec_replicas == 0:
        return _desired_at_zero(view, rules, required_replicas)
    if under_pressure and view.ready is not None:
        # Counted from the ready replicas, so that the next step waits until this one has arrived.
        needed = max(needed, view.ready + rules.steps.of(view.ready))
    return _clamp(max(needed, view.scale.spec_replicas), view, rules)


def keep_during_backlog(view: ServiceView, rules: Scaling, desired: int | None, previous: int | None) -> int | None:
    """Return the desired replicas, which do not fall while requests queue up in the servers."""
    if desired is None or previous is None or not has_backlog(view):
        return desired
    return _clamp(max(desired, previous), view, rules)


def _desired_at_zero(view: ServiceView, rules: Scaling, scheduled_replicas: int) -> int | None:
    """Return the value for a workload without replicas, where only waiting requests can show demand."""
    queued = (view.queue is not None and view.queue.depth > 0) or view.waiting_at_gateways > 0
    needed = max(int(queued or view.low_priority is not None), scheduled_replicas)
    is_woken_by_keda = rules.scaler != HPA  # under an HPA, zero is a person's decision
    if needed or (is_woken_by_keda and policy_minimum(view)):
        return _clamp(needed, view, rules)
    return None if view.queue is None else 0


def _clamp(replicas: int, view: ServiceView, rules: Scaling) -> int:
    """Limit a replica count to the policy's range."""
    return min(max(replicas, rules.min.floor, policy_minimum(view)), rules.max.ceiling)


def policy_minimum(view: ServiceView) -> int:
    """Return the minimum that the policy itself names, or 0.

    The rules in force let a ScaledObject's own minimum of 0 override it, which is right for its bounds only.
    """
    spec = view.policy.spec
    if spec.scaling is None or spec.sleeps or "minReplicas" not in spec.scaling.model_fields_set:
        return 0
    return spec.scaling.min.floor
