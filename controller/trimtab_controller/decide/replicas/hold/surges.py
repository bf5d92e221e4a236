"""Keep the replicas of a surge that has spent the error budget, since they would be too late for the next one too."""

from trimtab_controller.decide.instances import MIN_REQUESTS_FOR_EVIDENCE
from trimtab_controller.decide.replicas.measure.traffic_history import span_of, steady_arrivals
from trimtab_controller.decide.replicas.size.floor import Floor
from trimtab_controller.decide.stats import sliding_window_max
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code
from trimtab_controller.model.slots_state import SlotsState

SURGE_FACTOR = 1.5
"""A surge has this multiple of the mean rate of the last half hour. Lower also keeps replicas after a slow rise."""
MIN_SURGE_SECONDS = 60.0
"""A surge's rate covers at least this time. Shorter keeps replicas for noise."""
MIN_STARTUP_SECONDS = 45.0
"""Replicas that start faster are not kept, because they miss little of the next surge."""
RESERVE_SECONDS = 70 * 60.0
"""How long the replicas stay. That covers an hourly peak, and is wasted if the surge does not return."""


def surge_reserve(view: ServiceView, state: SlotsState | None) -> Floor | None:
    """Return how many of the current replicas stay for the next surge. It never asks for a new one."""
    if state is None or view.scale is None:
        return None
    for at, needed in state.surges:
        if (seconds := at + RESERVE_SECONDS - view.now) > 0.0:
            replicas = min(int(needed), view.scale.spec_replicas)
            return Floor(replicas, Code.SurgeReserve(replicas=replicas, minutes=seconds / 60.0))
    return None


def update_surges(
    view: ServiceView, state: SlotsState, replicas: int, warm_up_seconds: float
) -> tuple[tuple[float, float], ...]:
    """Return the sliding-window maximum of the surges' replicas. A surge that the reserve serves renews it."""
    is_at_zero = view.scale is not None and not view.scale.spec_replicas
    if is_at_zero or warm_up_seconds < MIN_STARTUP_SECONDS:
        return ()
    surges = tuple(surge for surge in state.surges if surge[0] > view.now - RESERVE_SECONDS)
    arrivals, seconds = steady_arrivals(state.spans)
    slo = view.policy.spec.slo
    if not arrivals or not slo.sets_latency_target or state.speed.request_seconds >= slo.latency:
        return surges
    history = state.spans[-1]
    lasting = span_of(state.spans, seconds=MIN_SURGE_SECONDS)
    rps = min(arrivals / seconds, lasting.arrived / lasting.seconds)
    is_surge = rps > SURGE_FACTOR * history.arrived / history.seconds
    budget = max((1.0 - slo.quantile) * history.arrived, MIN_REQUESTS_FOR_EVIDENCE)
    if is_surge and (surges or history.late + history.refused > budget):
        return sliding_window_max(surges, round(replicas * rps * seconds / arrivals), view.now, RESERVE_SECONDS)
    return surges
