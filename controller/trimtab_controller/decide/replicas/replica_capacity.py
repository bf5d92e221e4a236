"""Estimate the work that one replica sustains within the SLO. What is observed overrules what was learned.

- Under a standing queue, the throughput is the capacity.
- When the SLO is missed without one, the estimate backs off, but only so far, since the cause may not be load.
- Within the SLO, it is probed upwards: slowly after an overload and then faster, like the window of TCP CUBIC.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf, sqrt

from trimtab_controller.decide.replicas.arrival_rate import RATE_WINDOW_SECONDS
from trimtab_controller.decide.stats import sliding_window_max
from trimtab_controller.model.replicas_state import CapacityState

BACKOFF_FACTOR = 0.9
"""The share of an overloaded replica's throughput that is planned with. Higher saves replicas, but overloads again."""
MIN_CAPACITY_SHARE = 0.6
"""Without a queue, the estimate stays above this share of the proven one. Lower spends more on an unreachable SLO."""
MAX_PROBE_STEP = 0.57
"""A replica far from saturation is assumed to sustain this much more. Higher shrinks a fleet sooner, but too far."""
AMPLE_SLO_RATIO = 0.6
"""Above this share of the SLO, the probe step shrinks. A lower latency does not show how far away saturation is."""
BUSY_QUEUED_SHARE = 0.07
"""The step halves when this share of the servers have a request waiting, which warns earlier than the latency."""
DOUBLING_RECOVERIES = 50.0
"""The ceiling doubles in this many times what it takes to recover from an overload. Fewer repeat it more often."""
PROVEN_SECONDS = 3600.0
"""The time constant with which a lower estimate that meets the SLO becomes the proven one."""
UTILISATION_TARGET = 0.7
"""Servers that report their utilisation are assumed to sustain this one, until they show otherwise."""
CACHE_USAGE_TARGET = 0.75
"""The share of a decode server's KV cache that is planned with. Higher saves replicas, but bursts wait for room."""
BUSY_CACHE_USAGE = 0.6
"""A pool that has reached this usage is trusted with it for any prompts. Higher mistakes bursts for another limit."""
MAX_CACHE_EXTRAPOLATION = 2.5
"""How much more than its load a replica with a free cache is trusted with. Higher runs further into the next limit."""


@dataclass(frozen=True, slots=True)
class Observation:
    """What the fleet shows in one tick.

    Args:
        window_seconds: the time that its rates cover.
        throughput: the work that one replica serves.
        utilisation: its utilisation; 0 if that is unknown.
        in_flight: the requests in one replica; 0 if that is unknown.
        slo_ratio: the worst latency as a multiple of its target.
        error_ratio: the errors beyond the usual ones, as a multiple of what the SLO allows.
        queued_share: the share of the replicas in which a request waits.
        has_backlog: whether many requests wait at this moment.
        has_standing_queue: whether that has lasted, in the servers or at the gateways.
        revision: the pod template of all replicas, if they share one.
        cache_usage: the share of a decode server's KV cache that is in use; 0 if that is unknown.
    """

    at: float
    window_seconds: float
    throughput: float
    utilisation: float
    in_flight: float
    slo_ratio: float
    error_ratio: float
    queued_share: float
    has_backlog: bool
    has_standing_queue: bool
    revision: str | None
    cache_usage: float = 0.0


def learn_capacity(before: CapacityState | None, observed: Observation, warm_up_seconds: float) -> CapacityState:
    """Return the estimate after one observation."""
    state = _learn_from_slo(before, observed, warm_up_seconds)
    return _fit_into_cache(state, observed, warm_up_seconds) if observed.cache_usage else state


def _fit_into_cache(state: CapacityState, observed: Observation, warm_up_seconds: float) -> CapacityState:
    """Make the estimate follow what the KV cache holds, which varies severalfold with the length of the prompts."""
    full_throughput = observed.throughput / observed.cache_usage
    if observed.cache_usage > BUSY_CACHE_USAGE:
        state = replace(state, cache_full_at=observed.at)
    recovery_seconds = warm_up_seconds + observed.window_seconds + RATE_WINDOW_SECONDS
    violated_at = -inf if state.violated_at is None else state.violated_at
    # The cache is the known limit, unless the last overload came long after it was busy.
    is_cache_bound = state.cache_full_at is not None and violated_at <= state.cache_full_at + recovery_seconds
    has_recovered = observed.at > violated_at + recovery_seconds
    has_headroom = has_recovered and observed.slo_ratio < BACKOFF_FACTOR and not observed.has_backlog
    shown = min(BUSY_CACHE_USAGE * full_throughput, MAX_CACHE_EXTRAPOLATION * state.sustained)
    if is_cache_bound and has_headroom and shown > state.capacity:
        state = replace(state, capacity=shown, ceiling=None)
    return replace(state, capacity=min(state.capacity, CACHE_USAGE_TARGET * full_throughput))


def _learn_from_slo(before: CapacityState | None, observed: Observation, warm_up_seconds: float) -> CapacityState:
    """Back off after an overload, and otherwise probe upwards."""
    state = _follow_revision(before, observed)
    elapsed_seconds = observed.at - state.at
    lag_seconds = observed.window_seconds + RATE_WINDOW_SECONDS
    state = replace(
        state,
        at=observed.at,
        revision=observed.revision or state.revision,
        recent=sliding_window_max(state.recent, observed.throughput, observed.at, lag_seconds),
        sustained=_approach(state.sustained, observed.throughput, elapsed_seconds / max(warm_up_seconds, 1.0)),
    )
    # A full server refuses requests at a high throughput, and a broken one fails them at any.
    is_refusing = observed.error_ratio > 1.0 and (1.0 + MAX_PROBE_STEP) * observed.throughput >= state.proven
    if observed.has_standing_queue or observed.slo_ratio > 1.0 or is_refusing:
        return _back_off(state, observed)
    # A replica that drains a backlog serves more than it can sustain.
    if observed.has_backlog or (state.violated_at is not None and observed.at - state.violated_at <= lag_seconds):
        return state
    state = _review_ceiling(state, observed, elapsed_seconds)
    capacity = _probe(state, observed, warm_up_seconds + lag_seconds)
    if observed.throughput <= state.highest_served:  # only a higher load can correct an earlier extrapolation
        capacity = max(capacity, state.capacity)
    state = replace(state, highest_served=max(state.highest_served, observed.throughput))
    proven = _approach(state.proven, capacity, elapsed_seconds / PROVEN_SECONDS)
    return replace(state, capacity=capacity, proven=max(capacity, proven))


def at_target_utilisation(throughput: float, utilisation: float) -> float:
    """Extrapolate a throughput to the target utilisation; 0 if the utilisation is unknown."""
    return UTILISATION_TARGET * throughput / utilisation if utilisation else 0.0


def is_far_above_earlier_load(state: CapacityState) -> bool:
    """Return whether a replica has just served more than a probe from its earlier load would have assumed."""
    return any(throughput > (1.0 + MAX_PROBE_STEP) * state.sustained for _, throughput in state.recent)


def _follow_revision(state: CapacityState | None, observed: Observation) -> CapacityState:
    """Start from the current load at first, and again when another pod template serves all of it."""
    capacity = max(observed.throughput, at_target_utilisation(observed.throughput, observed.utilisation))
    if state is not None:
        if state.revision is None or observed.revision in {None, state.revision}:
            return state
        capacity = min(state.capacity, (1.0 + MAX_PROBE_STEP) * capacity)
    return CapacityState(observed.at, capacity, proven=capacity, sustained=observed.throughput)


def _back_off(state: CapacityState, observed: Observation) -> CapacityState:
    """Move the estimate to somewhat below the throughput of an overloaded replica."""
    peak = state.recent[0][1]
    capacity = max(state.capacity, MIN_CAPACITY_SHARE * observed.throughput)
    is_full = observed.has_standing_queue or observed.utilisation > BACKOFF_FACTOR
    proven = min(state.proven, peak) if is_full else state.proven
    if is_full:  # undoes a cut that rested on rates from before the overload
        capacity = max(capacity, min(proven, BACKOFF_FACTOR * observed.throughput))
    lowest = MIN_CAPACITY_SHARE * proven
    if peak <= min(lowest, MIN_CAPACITY_SHARE * capacity):  # the load is too low to say anything about the capacity
        return state
    # At the start of an overload, the rates still include the time before it.
    if observed.throughput < peak or BACKOFF_FACTOR * peak <= state.sustained:
        capacity = min(capacity, max(BACKOFF_FACTOR * peak, lowest))
        state = replace(state, proven=max(proven, capacity), ceiling=max(capacity, BACKOFF_FACTOR * peak))
    return replace(state, capacity=capacity, highest_served=capacity, violated_at=observed.at)


def _review_ceiling(state: CapacityState, observed: Observation, elapsed_seconds: float) -> CapacityState:
    """Drop the ceiling once replicas are half empty at their capacity, as when a slowdown has ended."""
    if not observed.in_flight or (1.0 + MAX_PROBE_STEP) * observed.throughput < state.capacity:
        return state
    in_flight = observed.in_flight * max(min(state.capacity, state.highest_served) / observed.throughput, 1.0)
    usual = state.usual_in_flight or in_flight
    # The batch of a compute-bound server multiplies just before it saturates, which must not become the usual one.
    usual = _approach(usual, min(in_flight, usual / BACKOFF_FACTOR), elapsed_seconds / PROVEN_SECONDS)
    return replace(state, usual_in_flight=usual, ceiling=None if 2.0 * in_flight < usual else state.ceiling)


def _probe(state: CapacityState, observed: Observation, recovery_seconds: float) -> float:
    """Return the throughput that a replica within the SLO can be trusted with."""
    headroom = min(
        (1.0 - observed.slo_ratio) / (1.0 - AMPLE_SLO_RATIO),
        1.0 / (1.0 + observed.queued_share / BUSY_QUEUED_SHARE),
        1.0 - sqrt(max(observed.error_ratio, 0.0)),
    )
    # A wrong step takes a startup time to undo, so it starts from a load that has lasted as long.
    sustained = min(state.sustained, observed.throughput)
    goal = sustained * (1.0 + MAX_PROBE_STEP * headroom)
    if observed.utilisation:
        goal = min(goal, BACKOFF_FACTOR * sustained / observed.utilisation)
    # During a rise, the utilisation lags behind the throughput. It may then confirm the estimate, but not raise it.
    confirmed = min(state.capacity, at_target_utilisation(observed.throughput, observed.utilisation))
    goal = max(goal, observed.throughput, confirmed, at_target_utilisation(sustained, observed.utilisation))
    if state.ceiling is None or state.violated_at is None:
        return goal
    growth = 1.0 + ((observed.at - state.violated_at) / (DOUBLING_RECOVERIES * recovery_seconds)) ** 2
    return min(goal, max(growth * state.ceiling, BACKOFF_FACTOR * sustained))


def _approach(mean: float, value: float, weight: float) -> float:
    """Move a mean towards a value by a share of their difference, and at most all of it."""
    return value if weight >= 1.0 else mean + weight * (value - mean)
