"""Choose the next trial: what it is to improve, and which limit it tries."""

from math import sqrt

from trimtab_controller.decide.concurrency.backoff import find_backoff, is_due
from trimtab_controller.decide.concurrency.context import Context
from trimtab_controller.decide.concurrency.evidence import (
    BINDING_USAGE,
    FULL_USAGE,
    QUANTILE_NOISE_FACTOR,
    effective_limit,
    has_enough_responses,
    standard_error,
)
from trimtab_controller.model.concurrency_state import ConcurrencyState, Goal, Measurement

STEP = 1.4
"""The factor of a trial. The effect of a smaller one is lost in the noise, and a larger one overshoots further."""
SMALL_STEP = 1.15
"""The factor of an increase close to the SLO, or after a full step has done harm."""
MIN_SLO_STEP = 1.25
"""The factor of a decrease for a narrowly missed SLO."""
TARGET_SLO_RATIO = 0.9
"""Steps aim at this share of the latency target. Higher leaves no room for noise."""
SLOW_PERIODS = 2
"""Periods in a row over the SLO after which the limit is lowered: one may be chance."""
FIRST_STANDARD_ERROR = 0.16
STANDARD_ERROR = 0.1
"""How precisely a limit is measured before increases while none has failed, and before other trials."""
MIN_FAILURES_TO_COMPARE = 10
"""With fewer failures, their absence under a lower limit would prove nothing."""
BACKING_OFF_ERROR_RATIO = 0.2
"""From this error ratio, workers back off, so that they leave even a limit that is too high unused."""


def choose_goal(state: ConcurrencyState, context: Context) -> Goal | None:
    """Return the most urgent goal that calls for a trial, is due, and has room for a step."""
    for goal, is_called_for in _CONDITIONS.items():
        is_wanted = is_called_for(state, context) and is_due(state, goal, context.now)
        if is_wanted and choose_limit(goal, state, context) != context.limit:
            return goal
    return None


def choose_limit(goal: Goal, state: ConcurrencyState, context: Context) -> int:
    """Return the limit one step towards a goal, within the bounds."""
    if goal is Goal.THROUGHPUT:
        return _higher_limit(state, context)
    factor = STEP
    if goal is Goal.SLO:
        factor = min(max(state.measured.slo_ratio / TARGET_SLO_RATIO, MIN_SLO_STEP), STEP)
    limit = effective_limit(state.measured, context.limit)
    lower = context.bounds.clamp(min(limit / factor, limit - 1))
    if goal is Goal.LATENCY and context.fleet.may_add_replicas:
        # A failed trial would lengthen the backlog, and the autoscaler would start replicas for it.
        return max(lower, min(context.bounds.baseline, context.limit))
    return lower


def _higher_limit(state: ConcurrencyState, context: Context) -> int:
    """Return the limit one step up. A step that passes or nearly reaches the baseline ends there."""
    factor = STEP
    if find_backoff(state, Goal.THROUGHPUT).did_harm:
        factor = SMALL_STEP
    elif context.has_target and not context.misses_target(state.measured):
        factor = min(max(TARGET_SLO_RATIO / state.measured.slo_ratio, SMALL_STEP), STEP)
    higher = context.bounds.clamp(max(context.limit * factor, context.limit + 1))
    baseline = context.bounds.baseline
    return baseline if context.limit < baseline < higher * sqrt(SMALL_STEP) else higher


def _has_lasting_errors(state: ConcurrencyState, context: Context) -> bool:
    """Return whether attempts keep failing while others succeed. In an outage, they do so only at its two ends."""
    measured = state.measured
    if state.failing_periods <= 2 * state.failing_overlap or measured.retried < MIN_FAILURES_TO_COMPARE:
        return False
    is_in_use = measured.demand >= FULL_USAGE or measured.retried_ratio > BACKING_OFF_ERROR_RATIO
    return is_in_use and context.has_errors(measured)


def _clearly_misses_slo(state: ConcurrencyState, context: Context) -> bool:
    """Return whether a stated SLO is missed under a limit that is in use. A first clear miss needs few responses."""
    measured = state.measured
    if state.slow_periods < SLOW_PERIODS or not context.misses_slo(measured):
        return False
    is_within_reach = measured.slo_ratio < effective_limit(measured, context.limit) / context.bounds.lowest
    needed_usage = BINDING_USAGE if is_within_reach else FULL_USAGE
    if measured.demand < needed_usage:
        return False
    noise = 0.0 if context.spec.slo.tokens else QUANTILE_NOISE_FACTOR * standard_error(measured)
    is_urgent = measured.slo_ratio > 1.0 + noise and not find_backoff(state, Goal.SLO).failed_trials
    return is_urgent or _is_measured(measured, context.limit, STANDARD_ERROR)


def _may_gain_throughput(state: ConcurrencyState, context: Context) -> bool:
    """Return whether the limit is below the baseline, or holds requests back while nothing forbids growth."""
    measured = state.measured
    precision = STANDARD_ERROR if find_backoff(state, Goal.THROUGHPUT).failed_trials else FIRST_STANDARD_ERROR
    if not _is_measured(measured, context.limit, precision):
        return False
    if context.misses_slo(measured) and state.slow_periods < SLOW_PERIODS:
        return False  # a decrease may be about to follow
    if context.limit < context.bounds.baseline:
        return True
    misses_assumed_target = context.misses_target(measured) and not context.misses_slo(measured)
    return measured.usage >= BINDING_USAGE and not context.fleet.no_growth and not misses_assumed_target


def _may_queue_in_servers(state: ConcurrencyState, context: Context) -> bool:
    """Return whether an adaptive limit has a backlog, so that a part of it may only wait inside the servers."""
    measured = state.measured
    if not context.is_adaptive or measured.demand < FULL_USAGE or context.misses_slo(measured):
        return False
    return _is_measured(measured, context.limit, STANDARD_ERROR)


def _is_measured(measured: Measurement, limit: int, precision: float) -> bool:
    return has_enough_responses(measured, limit) and standard_error(measured) <= precision


_CONDITIONS = {
    Goal.ERRORS: _has_lasting_errors,
    Goal.SLO: _clearly_misses_slo,
    Goal.THROUGHPUT: _may_gain_throughput,
    Goal.LATENCY: _may_queue_in_servers,
}
