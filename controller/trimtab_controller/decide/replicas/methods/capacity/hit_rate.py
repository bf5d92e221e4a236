"""Make scale-in gradual while the prefix cache hit rate is high.

A removed replica takes its cache with it, so the others prefill more. A pause after each removal lets that show in the
measured work.
"""

from dataclasses import replace

from trimtab_controller.decide.replicas.size.floor import Floor, Tick
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.capacity_state import HitRateState
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import mean_cache_hit_rate

HIGH_HIT_RATE = 0.3
"""From this hit rate on, scale-in is gradual. Lower protects smaller gains, but keeps idle replicas for longer."""
SETTLE_SECONDS = 300.0
"""The pause after a removal, in which the other caches fill. It is at least two rate windows."""
REPLICAS_PER_REMOVAL = 20
"""A large fleet may lose one in this many replicas at a time, which is as little of its cache as a small one loses."""
SMOOTHING_SECONDS = 120.0
"""The time constant of the mean hit rate. Shorter reacts sooner, but also to a burst of new prompts."""


def track_hit_rate(tick: Tick, state: HitRateState | None) -> HitRateState | None:
    """Return the hit rate state after this tick."""
    view = tick.view
    measured = mean_cache_hit_rate(member.seen for member in view.serving if member.seen) if view.trusted else None
    if view.has_batch_load:  # its prompts say nothing about those of the other requests
        measured = None if state is None else state.current
    if measured is not None:
        state = state or HitRateState(view.now, measured)
        weight = min((view.now - state.at) / SMOOTHING_SECONDS, 1.0)
        state = replace(state, at=view.now, current=state.current + weight * (measured - state.current))
    return state and _count_replicas(view, state)


def scale_in_floor(tick: Tick, state: HitRateState | None) -> Floor | None:
    """Return the fewest replicas to scale in to now, or None unless the hit rate is high. It never adds a replica."""
    view = tick.view
    if state is None or state.current < HIGH_HIT_RATE or not _is_recent(view, state):
        return None
    is_settling = state.scaled_in_at is not None and view.now - state.scaled_in_at < _settle_seconds(view)
    removable = 0 if is_settling else max(1, state.replicas // REPLICAS_PER_REMOVAL)
    replicas = max(state.replicas - removable, 0)
    return Floor(replicas, Code.GradualScaleIn(hit_rate=state.current, replicas=replicas))


def _count_replicas(view: ServiceView, state: HitRateState) -> HitRateState:
    """Record how many replicas have a cache, and when they last became fewer. Pending replicas have none."""
    counts = (view.ready, None if view.scale is None else view.scale.spec_replicas)
    replicas = min((count for count in counts if count is not None), default=state.replicas)
    if view.ready is None:
        replicas = min(replicas, state.replicas)
    return replace(state, replicas=replicas, scaled_in_at=view.now if replicas < state.replicas else state.scaled_in_at)


def _is_recent(view: ServiceView, state: HitRateState) -> bool:
    """Return whether the hit rate still counts. It outlasts a failed query, but not an idle period."""
    return view.now - state.at < _settle_seconds(view)


def _settle_seconds(view: ServiceView) -> float:
    """Return how long a removal takes to show in the metrics."""
    return max(SETTLE_SECONDS, 2.0 * view.policy.spec.signals.window) + view.service.store_lag_seconds
