"""Adapt scaling to prefix caches. Without a hit rate signal, none of these rules applies.

A removed replica takes its cache with it, so the others prefill more, and each of them can serve less. Therefore:

- While the hit rate is high, replicas are removed one at a time, with a pause that shows the effect.
- While it is clearly below the rate at which the capacity was learned, only the current throughput is trusted.
- When it rises clearly above that rate, earlier SLO violations no longer limit the capacity.
"""

from __future__ import annotations

from dataclasses import replace

from trimtab_controller.decide.replicas.floor import Floor
from trimtab_controller.decide.replicas.replica_capacity import BASELINE_HALF_LIFE_SECONDS, without_ceiling
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import CapacityState, HitRateState
from trimtab_controller.model.snapshot import mean_cache_hit_rate

HIGH_HIT_RATE = 0.3
"""From this hit rate on, scale-in is gradual. Lower protects smaller gains, but keeps idle replicas for longer."""
SETTLE_SECONDS = 300.0
"""The pause after a removal, in which the other caches fill. It is at least two rate windows."""
REPLICAS_PER_REMOVAL = 20
"""A large fleet may lose one in this many replicas at a time, which is as little of its cache as a small one loses."""
SMOOTHING_SECONDS = 120.0
"""The time constant of the mean hit rate. Shorter reacts sooner, but also to a burst of new prompts."""
CLEAR_MISS_RATE_FACTOR = 1.5
"""Two hit rates differ clearly if one leaves this multiple of the other's prompt tokens to prefill."""
MIN_MISS_RATE = 0.1
"""Lower miss rates count as this one, because so few prefills hardly affect the capacity."""
MIN_CAPACITY_SHARE = 0.5
"""A lower hit rate reduces the learned capacity to no less than this share. Beyond it, only a violation does."""
THROUGHPUT_MARGIN = 1.05
"""The current throughput is trusted with this margin, so that noise adds no replica."""


def track_hit_rate(
    view: ServiceView, state: HitRateState | None, capacity: CapacityState | None
) -> tuple[HitRateState | None, CapacityState | None]:
    """Return the hit rate state after this tick, and the capacity without a ceiling that has become obsolete."""
    measured = mean_cache_hit_rate(member.seen for member in view.serving if member.seen) if view.trusted else None
    if view.has_batch_load:  # its prompts say nothing about those of the other requests
        measured = None if state is None else state.current
    if measured is not None:
        state = _add_measurement(view, state or HitRateState(view.now, measured, measured), measured)
    if state is None:
        return None, capacity
    if _miss_rate_ratio(state) <= 1.0 / CLEAR_MISS_RATE_FACTOR:
        state = replace(state, learned=state.current)
        capacity = capacity and without_ceiling(capacity)
    return _count_replicas(view, state), capacity


def limit_capacity(
    view: ServiceView, state: HitRateState | None, capacity: CapacityState | None, rps_per_replica: float | None
) -> tuple[float | None, Reason | None]:
    """Return the requests/s per replica to plan with, and a reason if a fallen hit rate has reduced them."""
    if state is None or capacity is None or not capacity.recent or not rps_per_replica:
        return rps_per_replica, None
    miss_rate_ratio = _miss_rate_ratio(state)
    if miss_rate_ratio < CLEAR_MISS_RATE_FACTOR or not _is_recent(view, state):
        return rps_per_replica, None
    worst_case_rps = rps_per_replica * max(1.0 / miss_rate_ratio, MIN_CAPACITY_SHARE)  # if all work is prefill
    peak_rps = capacity.recent[0][1] / capacity.tokens_per_request
    trusted_rps = max(worst_case_rps, THROUGHPUT_MARGIN * peak_rps)
    if trusted_rps >= rps_per_replica:
        return rps_per_replica, None
    return trusted_rps, Code.HitRateFell(learned=state.learned, current=state.current)


def scale_in_floor(view: ServiceView, state: HitRateState | None) -> Floor | None:
    """Return the fewest replicas to scale in to now, or None unless the hit rate is high. It never adds a replica."""
    if state is None or state.current < HIGH_HIT_RATE or not _is_recent(view, state):
        return None
    is_settling = state.scaled_in_at is not None and view.now - state.scaled_in_at < _settle_seconds(view)
    removable = 0 if is_settling else max(1, state.replicas // REPLICAS_PER_REMOVAL)
    replicas = max(state.replicas - removable, 0)
    return Floor(replicas, Code.GradualScaleIn(hit_rate=state.current, replicas=replicas))


def _add_measurement(view: ServiceView, state: HitRateState, measured: float) -> HitRateState:
    """Update the mean hit rate. The learned one follows it as slowly as the learned capacity is forgotten."""
    elapsed_seconds = min(view.now - state.at, SMOOTHING_SECONDS)
    current = state.current + elapsed_seconds / SMOOTHING_SECONDS * (measured - state.current)
    decay = 0.5 ** (elapsed_seconds / BASELINE_HALF_LIFE_SECONDS)
    return replace(state, at=view.now, current=current, learned=decay * state.learned + (1.0 - decay) * current)


def _count_replicas(view: ServiceView, state: HitRateState) -> HitRateState:
    """Record how many replicas have a cache, and when they last became fewer. Pending replicas have none."""
    counts = (view.ready, None if view.scale is None else view.scale.spec_replicas)
    replicas = min((count for count in counts if count is not None), default=state.replicas)
    if view.ready is None:
        replicas = min(replicas, state.replicas)
    return replace(state, replicas=replicas, scaled_in_at=view.now if replicas < state.replicas else state.scaled_in_at)


def _miss_rate_ratio(state: HitRateState) -> float:
    """Return the share of prompt tokens that is prefilled now, relative to when the capacity was learned."""
    return max(1.0 - state.current, MIN_MISS_RATE) / max(1.0 - state.learned, MIN_MISS_RATE)


def _is_recent(view: ServiceView, state: HitRateState) -> bool:
    """Return whether the hit rate still counts. It outlasts a failed query, but not an idle period."""
    return view.now - state.at < _settle_seconds(view)


def _settle_seconds(view: ServiceView) -> float:
    """Return how long a removal takes to show in the metrics."""
    return max(SETTLE_SECONDS, 2.0 * view.policy.spec.signals.window)
