"""Estimate the work that one replica sustains within the SLO. What is observed overrules what was learned.

- Under a standing queue, the throughput is the capacity.
- When the SLO is missed without one, a `trial` adds replicas. The load at which they meet the SLO is the capacity.
- Within the SLO, it is probed upwards: slowly after an overload and then faster, like the window of TCP CUBIC.
"""

from dataclasses import replace
from math import inf, sqrt

from trimtab_controller.decide.replicas.measure.observation import Observation
from trimtab_controller.decide.replicas.measure.rollout import is_resized
from trimtab_controller.decide.replicas.measure.trial import (
    BACKOFF_FACTOR,
    MEMORY_SECONDS,
    MIN_LOAD_SHARE,
    continue_trial,
    repeat_trial,
    start_trial,
)
from trimtab_controller.decide.stats import sliding_window_max
from trimtab_controller.model.capacity_state import CapacityState, Trial

MAX_PROBE_STEP = 0.57
"""A replica far from saturation is assumed to sustain this much more. Higher shrinks a fleet sooner, but too far."""
AMPLE_SLO_RATIO = 0.6
"""Above this share of the SLO, the probe step shrinks. A lower latency does not show how far away saturation is."""
BUSY_QUEUED_SHARE = 0.07
"""The step halves when this share of the servers have a request waiting, which warns earlier than the latency."""
DOUBLING_RECOVERIES = 50.0
"""The ceiling doubles in this many times what it takes to recover from an overload. Fewer repeat it more often."""
QUICK_RECOVERY_SECONDS = 300.0
"""Without token counts, a longer recovery from an overload widens the margins. Higher saves replicas, but misses."""
CACHE_USAGE_TARGET = 0.75
"""The share of a decode server's KV cache that is planned with. Higher saves replicas, but bursts wait for room."""
BUSY_CACHE_USAGE = 0.6
"""A pool that has reached this usage is trusted with it for any prompts. Higher mistakes bursts for another limit."""
MAX_CACHE_EXTRAPOLATION = 2.5
"""How much more than its load a replica with a free cache is trusted with. Higher runs further into the next limit."""


def learn_capacity(before: CapacityState | None, observed: Observation, warm_up_seconds: float) -> CapacityState:
    """Return the estimate after one observation."""
    state = _learn_from_slo(before, observed, warm_up_seconds)
    return _fit_into_cache(state, observed, warm_up_seconds) if observed.cache_usage else state


def _fit_into_cache(state: CapacityState, observed: Observation, warm_up_seconds: float) -> CapacityState:
    """Make the estimate follow what the KV cache holds, which varies severalfold with the length of the prompts."""
    full_throughput = observed.throughput / observed.cache_usage
    if observed.cache_usage > BUSY_CACHE_USAGE:
        state = replace(state, cache_full_at=observed.at)
    recovery_seconds = warm_up_seconds + observed.lag_seconds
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
    """Back off under a queue, try more replicas for a violation without one, and otherwise probe upwards."""
    state = _follow_revision(before, observed)
    elapsed_seconds = observed.at - state.at
    recovery_seconds = warm_up_seconds + observed.lag_seconds
    state = replace(
        state,
        at=observed.at,
        revision=observed.revision or state.revision,
        cpu_cores=state.cpu_cores or observed.cpu_cores,
        recent=sliding_window_max(state.recent, observed.throughput, observed.at, observed.lag_seconds),
        sustained=_approach(state.sustained, observed.throughput, elapsed_seconds / max(warm_up_seconds, 1.0)),
    )
    peak = state.recent[0][1]
    if observed.has_standing_queue:
        margin = min((1.0 - BACKOFF_FACTOR) * _caution(observed, recovery_seconds), 1.0 - MIN_LOAD_SHARE)
        return replace(back_off(state, (1.0 - margin) * peak, observed.at), trial_bound=MIN_LOAD_SHARE * peak)
    # A full server refuses requests at a high throughput, and a broken one fails them at any.
    is_refusing = observed.error_ratio > 1.0 and (1.0 + MAX_PROBE_STEP) * observed.throughput >= state.capacity
    if observed.slo_ratio > 1.0 or is_refusing:
        return replace(state, trial=continue_trial(state.trial or _new_trial(state, observed, peak), observed, peak))
    if state.trial is not None:
        return _end_trial(state, state.trial, observed)
    # A replica that drains a backlog serves more than it can sustain.
    is_recovering = state.violated_at is not None and observed.at - state.violated_at <= observed.lag_seconds
    if observed.has_backlog or is_recovering:
        return state
    state = _review_trial(state, observed, elapsed_seconds)
    state = _review_ceiling(state, observed, elapsed_seconds)
    capacity = _probe(state, observed, recovery_seconds)
    if observed.throughput <= state.highest_served:  # only a higher load can correct an earlier extrapolation
        capacity = max(capacity, state.capacity)
    return replace(state, capacity=capacity, highest_served=max(state.highest_served, observed.throughput))


def back_off(state: CapacityState, capacity: float, now: float) -> CapacityState:
    """Return the estimate after an overload has shown this capacity."""
    return replace(state, capacity=capacity, ceiling=capacity, highest_served=capacity, violated_at=now, trial=None)


def planned_work(state: CapacityState) -> float:
    """Return the work that one replica is given. A failed trial returns its replicas, except those that helped."""
    trial = state.trial
    if trial is None or (trial.has_failed and not trial.has_helped):
        return state.capacity
    return min(state.capacity, BACKOFF_FACTOR * trial.overload if trial.has_failed else trial.target)


def proven_work(state: CapacityState) -> float:
    """Return the work that a replica has finished, or what it finishes with one request at a time if that is more."""
    one_at_a_time = 1.0 / state.fastest_seconds if state.fastest_seconds else 0.0
    return max(state.highest_served, state.sustained, one_at_a_time)


def _new_trial(state: CapacityState, observed: Observation, peak: float) -> Trial:
    """Return the trial for a new violation. It repeats the last one, unless requests have stayed slower since."""
    if _has_recovered_lately(state):
        return repeat_trial(observed, peak, state.trial_bound)
    return start_trial(observed, peak)


def _has_recovered_lately(state: CapacityState) -> bool:
    """Return whether responses have been as fast as usual again since a recent violation."""
    if state.violated_at is None or state.fast_at is None:
        return False
    return state.at - MEMORY_SECONDS < state.violated_at < state.fast_at


def _end_trial(state: CapacityState, trial: Trial, observed: Observation) -> CapacityState:
    """Keep the trial's result once the SLO is met clearly or for long, unless load did not cause the violation."""
    if observed.slo_ratio > BACKOFF_FACTOR and observed.at - trial.since < MEMORY_SECONDS:
        return replace(state, trial=replace(trial, target=max(trial.target, observed.throughput)))
    state = replace(state, trial_bound=trial.lowest_baseline)
    is_far_below_capacity = trial.overload <= MIN_LOAD_SHARE * state.capacity
    has_passed = observed.throughput > BACKOFF_FACTOR * trial.overload and is_far_below_capacity
    if has_passed or (trial.has_failed and not trial.has_helped):
        return replace(state, trial=None, violated_at=observed.at)
    ceiling = max(BACKOFF_FACTOR * trial.overload, trial.target)
    earlier_capacity = min(state.capacity, ceiling)
    capacity = min(ceiling, max(min(trial.target, state.capacity), observed.throughput / BACKOFF_FACTOR))
    return replace(back_off(state, capacity, observed.at), ceiling=ceiling, highest_served=earlier_capacity)


def _review_trial(state: CapacityState, observed: Observation, elapsed_seconds: float) -> CapacityState:
    """Return to the earlier load once responses are as fast as before a trial, as requests then cost what they did."""
    response_seconds = observed.response_seconds
    if BACKOFF_FACTOR * response_seconds <= state.fastest_seconds:
        state = replace(state, fast_at=observed.at)
        if _has_recovered_lately(state) and state.ceiling is not None:
            state = replace(state, capacity=max(state.capacity, min(state.highest_served, state.ceiling)))
    fastest = _approach(state.fastest_seconds or response_seconds, response_seconds, elapsed_seconds / MEMORY_SECONDS)
    return replace(state, fastest_seconds=min(fastest, response_seconds))


def is_far_above_earlier_load(state: CapacityState) -> bool:
    """Return whether a replica has just served more than a probe from its earlier load would have assumed."""
    return any(throughput > (1.0 + MAX_PROBE_STEP) * state.sustained for _, throughput in state.recent)


def _follow_revision(state: CapacityState | None, observed: Observation) -> CapacityState:
    """Start from the current load at first, and again when another pod template or pod size serves all of it."""
    capacity = observed.throughput
    if state is not None:
        is_same_revision = state.revision is None or observed.revision in {None, state.revision}
        if is_same_revision and not is_resized(state.cpu_cores, observed.cpu_cores):
            return state
        capacity = min(state.capacity, (1.0 + MAX_PROBE_STEP) * capacity)
    return CapacityState(observed.at, capacity, sustained=observed.throughput)


def _review_ceiling(state: CapacityState, observed: Observation, elapsed_seconds: float) -> CapacityState:
    """Drop the ceiling once replicas are half empty at their capacity, as when a slowdown has ended."""
    if not observed.in_flight or (1.0 + MAX_PROBE_STEP) * observed.throughput < state.capacity:
        return state
    in_flight = observed.in_flight * max(min(state.capacity, state.highest_served) / observed.throughput, 1.0)
    usual = state.usual_in_flight or in_flight
    # The batch of a compute-bound server multiplies just before it saturates, which must not become the usual one.
    usual = _approach(usual, min(in_flight, usual / BACKOFF_FACTOR), elapsed_seconds / MEMORY_SECONDS)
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
    step = MAX_PROBE_STEP * headroom / _caution(observed, recovery_seconds)
    goal = max(sustained * (1.0 + step), observed.throughput)
    if state.ceiling is None or state.violated_at is None:
        return goal
    growth = 1.0 + ((observed.at - state.violated_at) / (DOUBLING_RECOVERIES * recovery_seconds)) ** 2
    return min(goal, max(growth * state.ceiling, BACKOFF_FACTOR * sustained))


def _caution(observed: Observation, recovery_seconds: float) -> float:
    """Return by how much the margins widen. Without tokens, a higher cost per request shows only as an overload."""
    return 1.0 if observed.counts_tokens else sqrt(max(recovery_seconds / QUICK_RECOVERY_SECONDS, 1.0))


def _approach(mean: float, value: float, weight: float) -> float:
    """Move a mean towards a value by a share of their difference, and at most all of it."""
    return value if weight >= 1.0 else mean + weight * (value - mean)
