"""Record what the HPA has, and since when. Cooldowns start from what is seen, and not from what was planned."""

from dataclasses import replace

from trimtab_controller.decide.replicas.plan.concurrency_target import current_requests_target
from trimtab_controller.decide.replicas.plan.guards import MAX, MIN
from trimtab_controller.decide.replicas.plan.stated_behavior import track_fleet_sizes
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.hpa_documents.ownership import taken_by
from trimtab_controller.model.hpa_state import HpaRecord
from trimtab_controller.model.snapshot import HpaView, Known


def track_hpa[Record: HpaRecord](view: ServiceView, state: Record) -> Record:
    """Record the HPA's bounds and requests target, and when each last changed."""
    if view.service.hpa == Known(None):  # a future HPA is a new object, whose cooldowns start again
        return replace(state, hpa_min=None, hpa_max=None, hpa_seen_at=None, min_changed_at=None, max_changed_at=None)
    if view.hpa is None:
        return state
    requests_target = current_requests_target(view)
    if requests_target != state.requests_target:
        state = replace(state, requests_target=requests_target, requests_moved_at=view.now)
    spec = view.hpa.spec
    last_tick_at = view.now - view.policy.spec.interval  # a change that shows now was written by the last tick
    if state.hpa_min not in {None, spec.min_replicas}:
        state = replace(state, min_changed_at=last_tick_at)
    if state.hpa_max not in {None, spec.max_replicas}:
        state = replace(state, max_changed_at=last_tick_at)
    if state.hpa_seen_at is None:
        state = replace(state, hpa_seen_at=view.now)
    return replace(
        state,
        own_min=spec.min_replicas if _is_own_bound(view.hpa, MIN, state.own_min) else state.own_min,
        own_max=spec.max_replicas if _is_own_bound(view.hpa, MAX, state.own_max) else state.own_max,
        hpa_min=spec.min_replicas,
        hpa_max=spec.max_replicas,
        fleet_sizes=track_fleet_sizes(view, state.fleet_sizes),
    )


def _is_own_bound(hpa: HpaView, field: str, remembered: int | None) -> bool:
    """Return whether a bound counts as set by Trimtab itself, and not by another manager."""
    return hpa.adopted and (remembered is None or taken_by(hpa, field) is None)
