"""When a goal may be tried again. Waits are multiples of the trial's duration, so they suit jobs of any length."""

from dataclasses import replace

from trimtab_controller.decide.concurrency.context import Context
from trimtab_controller.decide.concurrency.evidence import (
    FULL_TURNS,
    LATENCY_CHANGE_FACTOR,
    QUANTILE_NOISE_FACTOR,
    fails_more,
    standard_error,
)
from trimtab_controller.decide.concurrency.verdict import Comparison
from trimtab_controller.model.concurrency_state import Backoff, ConcurrencyState, Goal, Trial

WAIT_FACTORS = {Goal.THROUGHPUT: 6.0, Goal.LATENCY: 6.0, Goal.SLO: 12.0, Goal.ERRORS: 12.0}
"""The first wait after a failed trial. It is longer for the trials that also run without `adaptive`."""
MISSED_SLO_WAIT_FACTOR = 20.0
ERRORS_WAIT_FACTOR = 150.0
"""The first wait after an increase that did this harm, so that repeating it stays within the default error budgets."""
RECHECK_WAIT_FACTOR = 2.0
"""The wait before a kept decrease is checked. It is short, because a wrong one costs throughput."""
WAIT_GROWTH = 3.0
"""Each further wait is this many times longer. Less corrects a wrong verdict sooner, but takes more trials."""
MAX_WAIT_SECONDS = 3600.0
"""Waits grow to this, which is how long an improvement that does not show under the current limit may go unused."""
MAX_FAILED_TRIALS = 10
"""Enough for any wait to reach that maximum."""


def find_backoff(state: ConcurrencyState, goal: Goal) -> Backoff:
    """Return a goal's backoff, which has expired if the goal has not been tried."""
    return next((each for each in state.backoffs if each.goal is goal), None) or Backoff(goal)


def is_due(state: ConcurrencyState, goal: Goal, now: float) -> bool:
    """Return whether a goal's wait is over. One for the SLO's sake also ends once the latency has clearly fallen."""
    backoff = find_backoff(state, goal)
    measured = state.measured
    if backoff.until <= now:
        return True
    if not measured.responses:
        return False
    noise = QUANTILE_NOISE_FACTOR * standard_error(measured)
    return measured.slo_ratio * (LATENCY_CHANGE_FACTOR + noise) < backoff.slo_ratio


def after_change(state: ConcurrencyState, context: Context) -> ConcurrencyState:
    """End the waits. While a missed SLO recovers, its wait stays, or a decrease would get the credit for that."""
    period = context.period.measured
    is_recovering = context.misses_slo(period) and period.slo_ratio < state.measured.slo_ratio
    kept = (each for each in state.backoffs if is_recovering and each.goal is Goal.SLO)
    return replace(state, backoffs=tuple(kept))


def after_kept_trial(state: ConcurrencyState, trial: Trial, comparison: Comparison, now: float) -> ConcurrencyState:
    """Postpone the step back, whose result is known."""
    seconds = now - trial.started_at
    if trial.goal is Goal.THROUGHPUT:
        return _postpone(state, Goal.LATENCY, now + WAIT_FACTORS[Goal.LATENCY] * seconds)
    if comparison.meets_slo_for_free():
        return _postpone(state, Goal.THROUGHPUT, now + MISSED_SLO_WAIT_FACTOR * seconds, state.measured.slo_ratio)
    return _postpone(state, Goal.THROUGHPUT, now + RECHECK_WAIT_FACTOR * seconds)


def after_failed_trial(state: ConcurrencyState, trial: Trial, context: Context) -> ConcurrencyState:
    """Postpone the trial's goal, for longer each time."""
    failed_trials = find_backoff(state, trial.goal).failed_trials
    seconds = context.now - trial.started_at
    harm_factor = _wait_factor_for_harm(state, trial, context)
    factor = (harm_factor or WAIT_FACTORS[trial.goal]) * WAIT_GROWTH**failed_trials
    longest_seconds = max(MAX_WAIT_SECONDS, WAIT_FACTORS[Goal.THROUGHPUT] * seconds)
    wait_seconds = min(factor * seconds, longest_seconds)
    if trial.goal is Goal.SLO and not failed_trials and trial.previous.responses < FULL_TURNS * trial.previous_limit:
        wait_seconds = 0.0  # it began at once, perhaps while the latency was still rising, so it is repeated
    failed_trials = min(failed_trials + 1, MAX_FAILED_TRIALS)
    slo_ratio = trial.previous.slo_ratio if harm_factor == MISSED_SLO_WAIT_FACTOR else 0.0
    did_harm = harm_factor is not None
    return _store(state, Backoff(trial.goal, context.now + wait_seconds, failed_trials, did_harm, slo_ratio))


def _wait_factor_for_harm(state: ConcurrencyState, trial: Trial, context: Context) -> float | None:
    """Return the wait after an increase that caused errors or missed the SLO; None after any other trial."""
    if trial.goal is not Goal.THROUGHPUT:
        return None
    if fails_more(state.measured, trial.previous):
        return ERRORS_WAIT_FACTOR
    if context.misses_target(state.measured) and not context.misses_target(trial.previous):
        return MISSED_SLO_WAIT_FACTOR
    return None


def _postpone(state: ConcurrencyState, goal: Goal, until: float, slo_ratio: float = 0.0) -> ConcurrencyState:
    """Set a goal's next time. Its failed trials still count, or the limit would swing between two equal values."""
    return _store(state, Backoff(goal, until, find_backoff(state, goal).failed_trials, slo_ratio=slo_ratio))


def _store(state: ConcurrencyState, backoff: Backoff) -> ConcurrencyState:
    others = (each for each in state.backoffs if each.goal is not backoff.goal)
    return replace(state, backoffs=(*others, backoff))
