"""Estimate the throughput that one replica sustains within the SLO, without having to overload it first.

Throughput is in output tokens/s for LLM servers, and in requests/s for others. The estimate has three parts:

- A first estimate. Inter-token latency (ITL) rises almost linearly with batch size, so a regression gives the
  throughput at which tokens take 1.5 times as long as on an idle server. Other servers are filled to 70 % utilisation.
- A safe throughput, which is probed upwards while the SLO has headroom. The higher of these two is used.
- A ceiling on both, which backs off when the SLO is violated, requests are refused, or requests begin to queue.
"""

from __future__ import annotations

from dataclasses import replace
from math import fsum, inf
from statistics import median_low
from typing import NamedTuple

from trimtab_controller.decide.outliers import SLOW_MEDIAN_FACTOR
from trimtab_controller.decide.replicas.admission_load import overload_reason
from trimtab_controller.decide.replicas.arrival_rate import RATE_WINDOW_SECONDS
from trimtab_controller.decide.stats import add_regression_point, fit_rising_line, sliding_window_max
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.replicas_state import CapacityState
from trimtab_controller.model.sample import Signal, fresh_value

ITL_SLOWDOWN_TARGET = 1.5
"""The first estimate lets ITL reach this multiple of an idle server's. Higher saves replicas, but risks the SLO."""
MAX_EXTRAPOLATION = 1.25
"""The regression is trusted up to this multiple of the highest throughput that was seen within the SLO."""
UTILISATION_TARGET = 0.7
"""The first estimate for servers that report their utilisation. The rest is headroom for bursts."""
BACKOFF_FACTOR = 0.85
"""After an SLO violation, the ceiling is this share of the throughput at which it happened."""
QUEUEING_BACKOFF_FACTOR = 0.95
"""The milder backoff when requests only begin to queue."""
QUEUEING_REPLICA_SHARE = 0.25
"""Queueing counts once it shows on this share of the replicas. With less, one unlucky replica caps a whole fleet."""
PROBE_BELOW_SLO_SHARE = 0.9
"""Probing needs a latency below this share of the SLO."""
PROBE_SECONDS = 300.0
"""The time constant with which the safe throughput follows a probe. Shorter learns faster, but overshoots."""
MIN_PROBE_FACTOR = 1.15
"""A probe aims at this multiple of the recent peak throughput."""
MAX_PROBE_FACTOR = 1.4
"""The most that it aims at when the latency shows how much headroom is left."""
INFORMATIVE_SLO_SHARE = 0.5
"""A latency below this share of the SLO says little about how far away saturation is."""
BASELINE_HALF_LIFE_SECONDS = 6 * 3600.0
"""How fast the typical throughput, the typical error ratio and the ceiling are forgotten, as workloads change."""
REGRESSION_HALF_LIFE_SECONDS = 3600.0
"""The regression favours recent batch sizes, because the line is not quite straight."""
MIN_CEILING_SHARE = 0.5
"""The ceiling stays above this share of the typical throughput. A fleet that is slow below it has another problem."""
UTILISATION_SIGNALS = frozenset({Signal.CPU, Signal.UTILISATION})


class _Load(NamedTuple):
    """The mean load on one replica. Without token metrics, each request counts as one token."""

    batch_size: float
    throughput: float
    tokens_per_request: float

    @property
    def itl_seconds(self) -> float:
        """Return the mean inter-token latency, by Little's law."""
        return self.batch_size / self.throughput


def target_rps_per_replica(state: CapacityState | None, view: ServiceView) -> float | None:
    """Return the requests/s that one replica should be given, or None if nothing is known yet."""
    first_estimate = _first_estimate(state, view)
    if state is None:
        return first_estimate or None
    throughput = max(first_estimate, state.safe_throughput)
    throughput = min(throughput, state.throughput_ceiling or throughput)
    return throughput / state.tokens_per_request or None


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
        return _initial_state(view.now, load, slo_share, replicas_would_help=replicas_would_help)
    if state.tokens_per_request == 1.0 and load.tokens_per_request != 1.0:
        state = _convert_to_tokens(state, load.tokens_per_request)  # a warm start counts only requests
    elapsed_seconds = min(view.now - state.at, view.policy.spec.signals.window)
    if elapsed_seconds <= 0.0:
        return state
    updated = _update_averages(view, state, load, slo_share, elapsed_seconds)

    slo = view.policy.spec.slo
    excess_errors = (view.level.errors or 0.0) - state.errors
    is_busy = load.throughput >= state.typical_throughput  # a broken server serves less than usual, a full one more
    is_near_capacity = is_busy and MAX_PROBE_FACTOR * load.throughput >= state.safe_throughput
    has_headroom = slo_share <= PROBE_BELOW_SLO_SHARE and excess_errors <= slo.errors
    # While the load still rises, the violation's peak throughput is not known yet.
    is_load_rising = not state.recent or load.throughput > state.recent[0][1]
    if is_near_capacity and excess_errors > slo.max_error_ratio:  # the servers refuse requests
        updated = _back_off(updated, BACKOFF_FACTOR * load.throughput)
    elif has_headroom and _has_recovered(updated, _peak_window_seconds(view)):
        updated = _probe_upwards(updated, slo_share, _probe_weight(elapsed_seconds))
    elif overload_reason(view) is not None:
        updated = _back_off_for_admission(updated, view)
    elif slo_share > 1.0 and replicas_would_help and not is_load_rising:
        updated = _back_off_from_peak(updated)
    if is_busy and _requests_begin_to_queue(view):
        updated = _back_off_for_queueing(updated)
    return updated


def _first_estimate(state: CapacityState | None, view: ServiceView) -> float:
    """Return the throughput per replica that utilisation or the ITL regression suggests; 0 if neither is known."""
    if samples := _utilisation_samples(view):
        total_rps = fsum(rps for rps, _ in samples)
        return UTILISATION_TARGET * total_rps / fsum(utilisation for _, utilisation in samples)
    line = None if state is None else fit_rising_line(state.itl_regression)
    if state is None or line is None:
        return 0.0
    # With ITL = intercept + slope * batch size, the throughput (batch size / ITL) tends to 1 / slope.
    _, slope = line
    at_target_slowdown = (1.0 - 1.0 / ITL_SLOWDOWN_TARGET) / slope
    highest_seen = state.safe_throughput / MIN_PROBE_FACTOR
    return min(at_target_slowdown, MAX_EXTRAPOLATION * highest_seen)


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


def _update_averages(
    view: ServiceView, state: CapacityState, load: _Load, slo_share: float, elapsed_seconds: float
) -> CapacityState:
    """Add this tick's load to the regression, the moving averages and the recent peak, and relax the ceiling."""
    regression = state.itl_regression
    if slo_share <= 1.0 and not _utilisation_samples(view):  # a saturated server would bend the line
        regression_decay = 0.5 ** (elapsed_seconds / REGRESSION_HALF_LIFE_SECONDS)
        regression = add_regression_point(
            regression, load.batch_size, load.itl_seconds, weight=elapsed_seconds, decay=regression_decay
        )
    decay = 0.5 ** (elapsed_seconds / BASELINE_HALF_LIFE_SECONDS)
    ceiling_growth = 2.0 - decay  # the ceiling grows by the share by which the averages decay
    length_change = load.tokens_per_request - state.tokens_per_request
    excess_errors = (view.level.errors or 0.0) - state.errors
    return replace(
        state,
        at=view.now,
        itl_regression=regression,
        tokens_per_request=state.tokens_per_request + _probe_weight(elapsed_seconds) * length_change,
        typical_throughput=decay * state.typical_throughput + (1.0 - decay) * load.throughput,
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
    return replace(
        state,
        safe_throughput=min(state.safe_throughput or inf, throughput),
        throughput_ceiling=min(state.throughput_ceiling or inf, throughput),
    )


def _back_off_from_peak(state: CapacityState, current_throughput: float = 0.0) -> CapacityState:
    """Back off from the highest recent throughput, but not far below the typical one."""
    peak = max(_peak_throughput(state), current_throughput)
    return _back_off(state, max(BACKOFF_FACTOR * peak, MIN_CEILING_SHARE * state.typical_throughput))


def _back_off_for_admission(state: CapacityState, view: ServiceView) -> CapacityState:
    """Back off from the throughput that gateways admit to a full fleet, once they have done so for an interval.

    The servers' own rates still average over the time before the overload, and would understate the capacity.
    """
    saturated_rps = None if view.admission is None else view.admission.saturated_rps
    return state if saturated_rps is None else _back_off_from_peak(state, saturated_rps * state.tokens_per_request)


def _back_off_for_queueing(state: CapacityState) -> CapacityState:
    """Lower the ceiling to just below the throughput at which requests began to queue."""
    # The second term keeps one permanently slow replica from lowering the ceiling a little on every tick.
    ceiling = max(QUEUEING_BACKOFF_FACTOR * _peak_throughput(state), BACKOFF_FACTOR * state.safe_throughput)
    return replace(state, throughput_ceiling=min(state.throughput_ceiling or inf, ceiling))


def _probe_upwards(state: CapacityState, slo_share: float, weight: float) -> CapacityState:
    """Move the safe throughput, by the fraction `weight`, towards somewhat more than the recent peak."""
    peak = _peak_throughput(state)
    factor = MIN_PROBE_FACTOR
    if slo_share >= INFORMATIVE_SLO_SHARE:
        factor = max(MIN_PROBE_FACTOR, min(PROBE_BELOW_SLO_SHARE / slo_share, MAX_PROBE_FACTOR))
    safe_throughput = state.safe_throughput + weight * max(factor * peak - state.safe_throughput, 0.0)
    ceiling_goal = min(MIN_PROBE_FACTOR * peak, state.typical_throughput)
    ceiling = _lift_ceiling(state.throughput_ceiling, ceiling_goal, weight)
    return replace(state, safe_throughput=safe_throughput, throughput_ceiling=ceiling)


def _lift_ceiling(ceiling: float | None, goal: float, weight: float) -> float | None:
    """Raise a throughput ceiling by the fraction `weight` of its distance to `goal`. None stays None.

    A ceiling that is lower than the typical throughput had a temporary cause, such as long prompts, and should recover.
    """
    return ceiling and ceiling + weight * max(goal - ceiling, 0.0)


def _requests_begin_to_queue(view: ServiceView) -> bool:
    """Return whether time to first token is high on some replicas only: the sole warning on servers with few slots."""
    samples = (fresh_value(member.seen.signal(Signal.TTFT)) for member in view.serving if member.seen)
    ttft_seconds = [value for value in samples if value is not None]
    slo_seconds = view.policy.spec.slo.ttft
    if slo_seconds is None or not ttft_seconds:
        return False
    threshold_seconds = max(INFORMATIVE_SLO_SHARE * slo_seconds, SLOW_MEDIAN_FACTOR * median_low(ttft_seconds))
    queueing_replicas = sum(value > threshold_seconds for value in ttft_seconds)
    return queueing_replicas >= QUEUEING_REPLICA_SHARE * len(ttft_seconds)


def _convert_to_tokens(state: CapacityState, tokens_per_request: float) -> CapacityState:
    """Convert a state that was learned in requests/s to tokens/s. The regression cannot be converted, and restarts."""
    return replace(
        state,
        itl_regression=(0.0, 0.0, 0.0, 0.0, 0.0),
        tokens_per_request=tokens_per_request,
        safe_throughput=state.safe_throughput * tokens_per_request,
        typical_throughput=state.typical_throughput * tokens_per_request,
        throughput_ceiling=state.throughput_ceiling and state.throughput_ceiling * tokens_per_request,
        recent=tuple((at, throughput * tokens_per_request) for at, throughput in state.recent),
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
        itl_seconds = fresh_value(instance.signal(Signal.ITL_MEAN))
        if tokens_per_second and itl_seconds:
            in_tokens.append((tokens_per_second * itl_seconds, tokens_per_second, rps))
        elif Signal.TOKENS not in instance.signals or not is_learned_in_tokens:
            in_requests.append((member.facts.in_flight or 0.0, rps, rps))
    samples = in_tokens or in_requests
    if not samples:
        return None
    batch_size, throughput, total_rps = (fsum(column) for column in zip(*samples, strict=True))
    return _Load(batch_size / len(samples), throughput / len(samples), throughput / total_rps)
