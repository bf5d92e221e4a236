"""Estimate the throughput that one replica sustains within the SLO, without having to overload it first.

Throughput is in output tokens/s for LLM servers, and in requests/s for others. The estimate has three parts:

- A lower bound: the highest throughput that was served within the SLO, and somewhat more while there is headroom.
- For servers that report their utilisation, the throughput at 70 % of it. The higher of these two is used.
- A ceiling on both, from the throughput at which replicas saturated. It goes when they serve clearly more with ease.
"""

from __future__ import annotations

from dataclasses import replace
from math import fsum, inf
from typing import NamedTuple

from trimtab_controller.decide.admission import AdmissionView
from trimtab_controller.decide.replicas.admission_load import overload_reason
from trimtab_controller.decide.replicas.arrival_rate import RATE_WINDOW_SECONDS
from trimtab_controller.decide.replicas.headroom import (
    AMPLE_SLO_SHARE,
    SOME_SLO_SHARE,
    Headroom,
    credit_spare_capacity,
    measure_headroom,
    waiting_in_servers,
)
from trimtab_controller.decide.replicas.rollout import serving_revision
from trimtab_controller.decide.stats import sliding_window_max
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.replicas_state import CapacityState
from trimtab_controller.model.sample import Signal, fresh_value

UTILISATION_TARGET = 0.7
"""The target for servers that report their utilisation. The rest is headroom for bursts."""
BACKOFF_FACTOR = 0.85
"""After an SLO violation, the ceiling is this share of the throughput at which it happened."""
PROBE_SECONDS = 300.0
"""The time constant with which the safe throughput follows a probe. Shorter learns faster, but overshoots."""
PROBE_FACTOR = 1.15
"""A probe aims at this multiple of the recent peak throughput."""
AMPLE_PROBE_FACTOR = 1.25
"""The same far from the SLO, without a utilisation. Higher learns sooner, but a server may saturate without warning."""
MAX_PROBE_FACTOR = 1.4
"""The most that it aims at when the latency shows how much headroom is left."""
SATURATED_SHARE = 0.6
"""A replica without headroom is assumed to sustain at least this share of its throughput within the SLO. Higher starts
fewer replicas for an overload, but may start too few for a tight SLO.
"""
RISING_LOAD_SHARE = 0.9
"""The share of a rising load that a replica is known to sustain while a batch job still fits beside it. Higher delays
the scale-up on a ramp, because the job's long responses outlast its room. Lower overshoots.
"""
CONTRADICTION_FACTOR = 1.3
"""A ceiling is wrong if replicas have headroom at this multiple of it. Lower mistakes a short peak for that."""
BASELINE_HALF_LIFE_SECONDS = 6 * 3600.0
"""How fast the typical throughput, the typical error ratio and the ceiling are forgotten, as workloads change."""
MIN_CEILING_SHARE = 0.5
"""The ceiling stays above this share of the typical throughput. A fleet that is slow below it has another problem."""
UTILISATION_SIGNALS = frozenset({Signal.CPU, Signal.UTILISATION})


class _Load(NamedTuple):
    """The mean load on one replica. Without token metrics, each request counts as one token."""

    throughput: float
    tokens_per_request: float


def target_rps_per_replica(state: CapacityState | None, view: ServiceView) -> float | None:
    """Return the requests/s that one replica should be given, or None if nothing is known yet."""
    from_utilisation = _estimate_from_utilisation(view)
    if state is None:
        return from_utilisation or None
    throughput = max(from_utilisation, state.safe_throughput)
    throughput = min(throughput, state.throughput_ceiling or throughput)
    return throughput / state.tokens_per_request or None


def is_capacity_measured(state: CapacityState | None, view: ServiceView) -> bool:
    """Return whether the target rests on a saturation or on utilisation. If not, it is only a lower bound."""
    return (state is not None and state.has_saturated) or reports_utilisation(view)


def reports_utilisation(view: ServiceView) -> bool:
    """Return whether the servers' utilisation shows their capacity at any load."""
    return bool(_utilisation_samples(view))


def learn_capacity(
    view: ServiceView, state: CapacityState | None, rates_valid_at: float, *, replicas_would_help: bool
) -> CapacityState | None:
    """Return the capacity state, updated with this tick's load and latency.

    Args:
        rates_valid_at: before this time, rates cover only part of their window and are too low.
        replicas_would_help: whether an SLO violation is due to load, rather than to a fault.
    """
    load = _measure_load(view, state)
    if load is None or view.level.latency is None or view.now < rates_valid_at:
        return state
    slo_share = view.level.latency / view.policy.spec.slo.latency
    if state is None:
        load = _count_in_requests(view, load, load.tokens_per_request)
        state = _initial_state(view.now, load, slo_share, replicas_would_help=replicas_would_help)
        return _credit_batch_load(view, state, load)
    if state.tokens_per_request == 1.0 and load.tokens_per_request != 1.0:
        state = _convert_to_tokens(state, load.tokens_per_request)  # a warm start counts only requests
    elapsed_seconds = min(view.now - state.at, view.policy.spec.signals.window)
    if elapsed_seconds <= 0.0:
        return state
    if view.has_batch_load:
        if not state.has_saturated:  # the estimate improves as a rise displaces the job, so only the last one counts
            state = _convert_to_tokens(state, load.tokens_per_request)
        load = _count_in_requests(view, load, state.tokens_per_request)
    state = _follow_revision(state, serving_revision(view), load)
    updated = _update_averages(view, state, load, slo_share, elapsed_seconds)
    updated = _record_shared_load(view, _credit_batch_load(view, updated, load), load)
    if updated.safe_throughput and replicas_would_help:
        updated = _raise_to(updated, SATURATED_SHARE * _full_throughput(view, updated, load))
    return _probe_or_back_off(view, state, updated, load, elapsed_seconds, replicas_would_help=replicas_would_help)


def _credit_batch_load(view: ServiceView, state: CapacityState, load: _Load) -> CapacityState:
    """Raise the lower bound above the other requests' throughput at once while a batch job is served."""
    low_priority = view.low_priority
    if low_priority is None or not view.has_batch_load or is_capacity_measured(state, view):
        return state
    headroom = measure_headroom(view, state.errors)
    if low_priority.has_lasting_spare_capacity:
        headroom = credit_spare_capacity(view, headroom)
    elif low_priority.has_spare_capacity and view.admission is not None:
        # A rise uses up the room that the job has shown, so only the load itself is credited. By the time the rate
        # window shows that load, the job is displaced and proves nothing.
        rps = low_priority.recent_admitted_rps / _admitting_replicas(view, view.admission)
        state = _raise_to(state, RISING_LOAD_SHARE * rps * state.tokens_per_request)
    return _raise_to(state, AMPLE_PROBE_FACTOR * load.throughput) if headroom is Headroom.AMPLE else state


def _record_shared_load(view: ServiceView, state: CapacityState, load: _Load) -> CapacityState:
    """Remember the other requests' latest load, as far as it fits into what a replica serves with a batch job."""
    if view.low_priority is None or view.admission is None or not view.has_batch_load:
        return state
    if is_capacity_measured(state, view) or overload_reason(view) is not None:
        return state
    rps = view.low_priority.recent_admitted_rps / _admitting_replicas(view, view.admission)
    throughput = min(rps * state.tokens_per_request, _total_throughput(view, load))
    return replace(state, shared_throughput=max(state.shared_throughput, throughput))


def _count_in_requests(view: ServiceView, load: _Load, tokens_per_request: float) -> _Load:
    """Return the load beside a batch job from the gateways' count of the other requests.

    Their tokens can only be estimated. They lag while the job slows them down, and seem fewer if it holds many slots on
    a few slow replicas. Such errors would raise the capacity, and the fleet would shrink further than without the job.
    """
    low_priority = view.low_priority
    if view.admission is None or low_priority is None or not view.has_batch_load:
        return load
    rps = low_priority.admitted_rps / _admitting_replicas(view, view.admission)
    if not low_priority.has_lasting_spare_capacity:  # the servers may admit more than they can finish
        rps = min(rps, load.throughput / load.tokens_per_request)
    return _Load(rps * tokens_per_request, tokens_per_request)


def _admitting_replicas(view: ServiceView, admission: AdmissionView) -> int:
    """Return the replicas that have shared the recent admissions, including any that have just left."""
    return max(len(view.serving), *(totals.replicas for totals in admission.state.totals))


def _total_throughput(view: ServiceView, load: _Load) -> float:
    """Return the throughput per replica including low-priority requests, which take part in saturating it."""
    low_priority = view.low_priority
    other_share = 1.0 if low_priority is None else 1.0 - max(low_priority.slot_share, low_priority.work_share)
    return load.throughput / other_share if other_share else load.throughput


def _probe_or_back_off(
    view: ServiceView,
    before: CapacityState,
    state: CapacityState,
    load: _Load,
    elapsed_seconds: float,
    *,
    replicas_would_help: bool,
) -> CapacityState:
    """Raise the target while the fleet has headroom, and set a ceiling where it shows saturation."""
    slo = view.policy.spec.slo
    slo_share = (view.level.latency or 0.0) / slo.latency
    excess_errors = (view.level.errors or 0.0) - before.errors
    is_busy = load.throughput >= before.typical_throughput  # a broken server serves less than usual, a full one more
    is_near_capacity = is_busy and MAX_PROBE_FACTOR * load.throughput >= before.safe_throughput
    headroom = measure_headroom(view, before.errors)
    has_headroom = headroom > Headroom.NONE and not view.is_displacing_batch_load
    # While the load still rises, the peak throughput of a saturated replica is not known yet.
    is_load_rising = not before.recent or load.throughput > before.recent[0][1]
    is_refusing = is_near_capacity and excess_errors > slo.max_error_ratio
    if is_refusing and (state.has_saturated or not is_load_rising):
        state = _back_off(state, BACKOFF_FACTOR * load.throughput)
    elif has_headroom and _has_recovered(state, _peak_window_seconds(view)):
        state = _probe_upwards(view, state, headroom, _probe_weight(elapsed_seconds))
    elif overload_reason(view) is not None:
        if (saturated_throughput := _saturated_throughput(view, state)) is not None:
            state = _back_off_from_peak(state, saturated_throughput)
    elif slo_share > 1.0 and replicas_would_help and not is_load_rising and not _is_slow_for_its_prompts(view):
        state = _back_off_from_peak(state, _total_throughput(view, load))
    return state


def _estimate_from_utilisation(view: ServiceView) -> float:
    """Return the throughput per replica at the target utilisation; 0 if the servers report none."""
    samples = _utilisation_samples(view)
    if not samples:
        return 0.0
    return UTILISATION_TARGET * fsum(rps for rps, _ in samples) / fsum(utilisation for _, utilisation in samples)


def _initial_state(now: float, load: _Load, slo_share: float, *, replicas_would_help: bool) -> CapacityState:
    """Return the capacity state after the very first measurement."""
    if slo_share <= 1.0:
        safe_throughput = load.throughput
    elif replicas_would_help:
        safe_throughput = BACKOFF_FACTOR * load.throughput
    else:
        safe_throughput = 0.0
    return CapacityState(
        now,
        tokens_per_request=load.tokens_per_request,
        safe_throughput=safe_throughput,
        typical_throughput=load.throughput,
    )


def _follow_revision(state: CapacityState, revision: str | None, load: _Load) -> CapacityState:
    """Start again from the current load once another pod template serves it all. The target does not rise by that."""
    if revision is None or revision == state.revision:
        return state
    if state.revision is None:
        return replace(state, revision=revision)
    known_throughput = min(state.safe_throughput, state.throughput_ceiling or inf)
    safe_throughput = min(known_throughput, PROBE_FACTOR * load.throughput)
    fresh = CapacityState(state.at, tokens_per_request=state.tokens_per_request, errors=state.errors, revision=revision)
    return replace(
        fresh, safe_throughput=safe_throughput, typical_throughput=load.throughput, violated_at=state.violated_at
    )


def _update_averages(
    view: ServiceView, state: CapacityState, load: _Load, slo_share: float, elapsed_seconds: float
) -> CapacityState:
    """Add this tick's load to the moving averages and the recent peak, and relax the ceiling."""
    decay = 0.5 ** (elapsed_seconds / BASELINE_HALF_LIFE_SECONDS)
    # The ceiling grows by the share by which the averages decay, but a quiet night says nothing about it.
    is_near_ceiling = CONTRADICTION_FACTOR * load.throughput >= (state.throughput_ceiling or inf)
    ceiling_growth = 2.0 - decay if is_near_ceiling else 1.0
    excess_errors = (view.level.errors or 0.0) - state.errors
    length_change = load.tokens_per_request - state.tokens_per_request
    return replace(
        state,
        at=view.now,
        tokens_per_request=state.tokens_per_request + _probe_weight(elapsed_seconds) * length_change,
        typical_throughput=decay * state.typical_throughput + (1.0 - decay) * load.throughput,
        shared_throughput=decay * state.shared_throughput,
        # The violation that set the ceiling may have had another cause.
        throughput_ceiling=state.throughput_ceiling and state.throughput_ceiling * ceiling_growth,
        recent=sliding_window_max(state.recent, load.throughput, view.now, _peak_window_seconds(view)),
        errors=state.errors + (1.0 - decay) * excess_errors,
        violated_at=view.now if slo_share > 1.0 else state.violated_at,
    )


def _probe_weight(elapsed_seconds: float) -> float:
    """Return the weight of one tick in an average with the time constant `PROBE_SECONDS`."""
    return min(elapsed_seconds / PROBE_SECONDS, 1.0)


def _peak_window_seconds(view: ServiceView) -> float:
    """Return how long a peak throughput counts. It outlasts the mean arrival rate, which lags a drop in load."""
    window_seconds = view.policy.spec.signals.window
    return max(2.0 * window_seconds, window_seconds + RATE_WINDOW_SECONDS)


def _peak_throughput(state: CapacityState) -> float:
    """Return the highest throughput per replica within the peak window."""
    return state.recent[0][1]


def _has_recovered(state: CapacityState, seconds: float) -> bool:
    """Return whether the SLO has been met for `seconds`. Throughput while clearing a backlog is not sustainable."""
    return state.at - state.violated_at >= seconds


def _back_off(state: CapacityState, throughput: float) -> CapacityState:
    """Limit both the safe throughput and the ceiling to `throughput`, after an SLO violation."""
    confirmed_ceiling = state.throughput_ceiling if state.has_saturated else None
    return replace(
        state,
        safe_throughput=min(state.safe_throughput or inf, throughput),
        throughput_ceiling=min(confirmed_ceiling or inf, throughput),
        shared_throughput=min(state.shared_throughput, throughput / BACKOFF_FACTOR),
        has_saturated=True,
    )


def without_ceiling(state: CapacityState) -> CapacityState:
    """Return the state with the capacity as only a lower bound."""
    return replace(state, throughput_ceiling=None, has_saturated=False)


def _back_off_from_peak(state: CapacityState, current_throughput: float) -> CapacityState:
    """Back off from the highest recent throughput, but not far below the typical one."""
    peak = max(_peak_throughput(state), current_throughput)
    return _back_off(state, max(BACKOFF_FACTOR * peak, MIN_CEILING_SHARE * state.typical_throughput))


def _saturated_throughput(view: ServiceView, state: CapacityState) -> float | None:
    """Return the throughput per replica that gateways admit to a fleet that has been full for an interval, or None.

    The servers' own rates still average over the time before the overload, and would understate the capacity.
    """
    saturated_rps = None if view.admission is None else view.admission.saturated_rps
    return None if saturated_rps is None else saturated_rps * state.tokens_per_request


def _full_throughput(view: ServiceView, state: CapacityState, load: _Load) -> float:
    """Return the throughput of a replica without headroom, by the gateways' count where that is more recent."""
    # That count includes the requests of a canary and of replicas that have left, and a new replica's first batch.
    if view.admission is None or view.service.others:
        return load.throughput
    replicas = [totals.replicas for totals in view.admission.state.totals]
    has_grown = min(replicas) < len(view.serving)
    has_just_shrunk = max(replicas[-2:]) > len(view.serving)
    if has_grown or has_just_shrunk:
        return load.throughput
    throughput = _saturated_throughput(view, state) or 0.0
    if view.low_priority is not None and state.throughput_ceiling is not None:
        # What a replica would admit in the slots of a batch job is an extrapolation, which must not lift a ceiling.
        admitted = throughput * (1.0 - view.low_priority.latest_slot_share)
        throughput = max(admitted, min(throughput, state.throughput_ceiling / SATURATED_SHARE))
    return max(load.throughput, throughput)


def _probe_upwards(view: ServiceView, state: CapacityState, headroom: Headroom, weight: float) -> CapacityState:
    """Raise the lower bound to the recent peak, and move it by the fraction `weight` towards somewhat more."""
    peak = _peak_throughput(state)
    # Beside a batch job, the headroom is only inferred, and the peak may be the end of an overload.
    if peak > CONTRADICTION_FACTOR * (state.throughput_ceiling or inf) and not view.has_batch_load:
        state = without_ceiling(state)
    factor = PROBE_FACTOR if reports_utilisation(view) else AMPLE_PROBE_FACTOR
    latency = view.level.latency or 0.0
    slo_seconds = view.policy.spec.slo.latency
    # Beside a batch job, the latency is only an estimate, which does not justify a larger step.
    if latency >= AMPLE_SLO_SHARE * slo_seconds and not view.has_batch_load:
        factor = max(PROBE_FACTOR, min(SOME_SLO_SHARE / (latency / slo_seconds), MAX_PROBE_FACTOR))
    safe_throughput = state.safe_throughput + weight * max(factor * peak - state.safe_throughput, 0.0)
    state = replace(state, safe_throughput=safe_throughput)
    if is_capacity_measured(state, view):  # a known limit is approached with care
        return state
    return _raise_to(state, AMPLE_PROBE_FACTOR * peak if headroom is Headroom.AMPLE else peak)


def _raise_to(state: CapacityState, throughput: float) -> CapacityState:
    """Raise the lower bound, and any ceiling, to a throughput that a replica has shown that it can sustain."""
    ceiling = state.throughput_ceiling and max(state.throughput_ceiling, throughput)
    return replace(state, safe_throughput=max(state.safe_throughput, throughput), throughput_ceiling=ceiling)


def _is_slow_for_its_prompts(view: ServiceView) -> bool:
    """Return whether first tokens are late on at most half of the replicas, and no request waits.

    A long prompt does that at any load.
    """
    violated = {objective.name for objective in view.level.objectives if objective.violated}
    slow = [member for member in view.serving if (member.facts.quantile or 0.0) > view.policy.spec.slo.latency]
    return violated <= {Signal.TTFT} and 2 * len(slow) <= len(view.serving) and waiting_in_servers(view) == 0.0


def _convert_to_tokens(state: CapacityState, tokens_per_request: float) -> CapacityState:
    """Convert a state to another output length, so that it stays the same in requests/s."""
    factor = tokens_per_request / state.tokens_per_request
    return replace(
        state,
        tokens_per_request=tokens_per_request,
        safe_throughput=state.safe_throughput * factor,
        typical_throughput=state.typical_throughput * factor,
        shared_throughput=state.shared_throughput * factor,
        throughput_ceiling=state.throughput_ceiling and state.throughput_ceiling * factor,
        recent=tuple((at, throughput * factor) for at, throughput in state.recent),
    )


def _utilisation_samples(view: ServiceView) -> list[tuple[float, float]]:
    """Return (requests/s, utilisation) of each server that reports both; nothing where token metrics are defined."""
    if any(member.seen and Signal.TOKENS in member.seen.signals for member in view.serving):
        return []
    return [
        (member.facts.served, member.facts.utilisation)
        for member in view.serving
        if member.facts.utilisation and not UTILISATION_SIGNALS.isdisjoint(member.facts.fresh)
    ]


def _measure_load(view: ServiceView, state: CapacityState | None) -> _Load | None:
    """Return the mean load on the replicas whose rate window is full, or None if none of them serves requests.

    Work is counted in output tokens. Where there are none, as with embeddings, reranking or one-token answers, it is
    counted in requests, unless the state is already in tokens: a gap in the token metrics must not change its unit.
    """
    window_seconds = view.policy.spec.signals.window
    is_learned_in_tokens = state is not None and state.tokens_per_request != 1.0
    in_tokens = []
    in_requests = []
    for member in view.serving:
        instance = member.seen
        rps = member.facts.served
        if instance is None or not rps:
            continue
        if instance.ready_at is not None and view.now - instance.ready_at < window_seconds:
            continue
        tokens_per_second = fresh_value(instance.signal(Signal.TOKENS))
        if tokens_per_second:
            in_tokens.append((tokens_per_second, rps))
        elif Signal.TOKENS not in instance.signals or not is_learned_in_tokens:
            in_requests.append((rps, rps))
    samples = in_tokens or in_requests
    if not samples:
        return None
    throughput, total_rps = (fsum(column) for column in zip(*samples, strict=True))
    return _Load(throughput / len(samples), throughput / total_rps)
