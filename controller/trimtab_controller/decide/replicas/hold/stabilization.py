"""Decide how many replicas stay although the load needs fewer now, so that the fleet does not flap.

Each start loads a model and begins with an empty cache, so the threshold for removing a replica lies below the one for
adding it, and a new replica stays for some time. Both scaling rules share this hold and its state, so a change of rule
removes nothing that the other has kept.
"""

from dataclasses import replace
from typing import NamedTuple

from trimtab_controller.decide.replicas.hold.surges import surge_reserve
from trimtab_controller.decide.replicas.measure.rollout import is_rolling_out
from trimtab_controller.decide.replicas.size.demand import STABILIZATION_SECONDS, DemandEstimate, RecentPeak
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import CapacityModel


class Stabilized(NamedTuple):
    """The replicas to keep, why they are kept if the load needs fewer, and when they last rose beyond the fleet."""

    replicas: int
    reason: Reason
    raised_at: float | None


def hold_demand(
    view: ServiceView, model: CapacityModel, demand: DemandEstimate, warm_up_seconds: float
) -> DemandEstimate:
    """Return the demand with the replicas to keep, and the reason if they are more than it explains."""
    request = demand.hold
    if request is None:
        return demand
    model = replace(model, recent_demand=demand.state)
    kept = stabilize(view, model, request.lasting_replicas, request.peak, warm_up_seconds)
    reason = kept.reason.and_(request.evidence) if kept.replicas > request.explained_replicas else None
    recent_demand = replace(demand.state, stabilized_replicas=kept.replicas, raised_at=kept.raised_at)
    return replace(demand, state=recent_demand, stabilization_reason=reason)


def stabilize(
    view: ServiceView, model: CapacityModel, needed: int, peak: RecentPeak, warm_up_seconds: float
) -> Stabilized:
    """Return the replicas to keep. They rise to `needed` at once, and fall only to the peak and the reserve."""
    before = model.recent_demand
    hold_seconds = warm_up_seconds + STABILIZATION_SECONDS
    is_just_raised = before.raised_at is not None and 0.0 <= view.now - before.raised_at < hold_seconds
    has_rollout = is_rolling_out(view, stalled_after_seconds=hold_seconds)
    may_fall = peak.replicas is not None and not (is_just_raised or has_rollout)
    running = max(before.stabilized_replicas, 0 if view.scale is None else view.scale.spec_replicas)
    replicas = max(needed, min(running, peak.replicas or 0), 0 if may_fall else before.stabilized_replicas)
    starts_replicas = replicas > max(before.stabilized_replicas, len(view.fleet))
    minutes = (hold_seconds if is_just_raised else peak.window_seconds) / 60.0
    reason = (
        Code.RollingOut(replicas=replicas) if has_rollout else Code.RecentDemand(replicas=replicas, minutes=minutes)
    )
    if (reserve := surge_reserve(view, model.slots)) is not None and reserve.replicas > replicas:
        replicas = reserve.replicas
        reason = reserve.reason
    return Stabilized(replicas, reason, view.now if starts_replicas else before.raised_at)
