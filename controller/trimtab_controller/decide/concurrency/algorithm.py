"""The concurrency limit's rule: try a step up or down, and keep it only if it paid."""

from dataclasses import replace

from trimtab_common.policy.base import Slo
from trimtab_common.policy.concurrency_limit import base_limit
from trimtab_common.policy.schema import Concurrency
from trimtab_controller.decide.concurrency.backoff import after_change, after_failed_trial, after_kept_trial
from trimtab_controller.decide.concurrency.bounds import Bounds, find_bounds
from trimtab_controller.decide.concurrency.context import Context
from trimtab_controller.decide.concurrency.evidence import has_changed, pool
from trimtab_controller.decide.concurrency.steps import SLOW_PERIODS, choose_goal, choose_limit
from trimtab_controller.decide.concurrency.verdict import Comparison, Verdict
from trimtab_controller.model.concurrency_state import ConcurrencyState, Goal, Measurement, Trial
from trimtab_controller.model.reason import Code, Reason

RECOVERY_STEP = 1.25
"""The factor of a step back to the baseline without a trial. A larger one forgets more in a short pause."""
UNUSED_USAGE = 0.5
"""Below this usage, a lowered limit returns to the baseline. Higher would give up one that flattens bursts."""


def next_limit(state: ConcurrencyState, context: Context) -> tuple[ConcurrencyState, Reason | None]:
    """Return the state after a period, which has the next limit, and a reason if a trial began or ended."""
    if state.trial is None and has_changed(state.measured, context.period.measured):
        state = replace(after_change(state, context), measured=Measurement())
    is_first_period = state.trial is None and not state.measured.attempts
    state = _record_period(state, context)
    if _is_unused(state, context):
        return relax(state, context.limit, context.bounds, context.now), None
    if state.trial is not None:
        return _continue_trial(state, state.trial, context)
    if _is_low_without_cause(state, context):
        return relax(state, context.limit, context.bounds, context.now), None
    if is_first_period and not state.slow_periods:  # it may show a transition, or the first of a new load
        return state, None
    return _start_trial(state, context)


def set_limit(state: ConcurrencyState, limit: int, now: float | None) -> ConcurrencyState:
    """Return the state at a new limit, without a trial and with nothing measured yet."""
    return replace(state, limit=limit, since=now, slow_periods=0, measured=Measurement(), trial=None, per_instance=None)


def relax(state: ConcurrencyState, limit: int, bounds: Bounds, now: float) -> ConcurrencyState:
    """Undo a trial of a lower limit, or else move a lowered limit one step towards the baseline."""
    step_up = min(max(limit * RECOVERY_STEP, limit + 1), bounds.baseline)
    after = bounds.clamp(max(limit, step_up if state.trial is None else state.trial.previous_limit))
    if after != limit:
        return set_limit(state, after, now)
    return replace(state, slow_periods=0, measured=Measurement(), trial=None)


def follow_fleet(
    state: ConcurrencyState, limit: int, ready: int, rules: Concurrency, slo: Slo, *, now: float
) -> ConcurrencyState:
    """Bring the state in line with the published limit, the ready instances and the policy.

    A limit that something else has set in the meantime is assumed to fit the current instances already.
    """
    if (trial := state.trial) is not None and trial.previous_limit == limit:  # it was not written: propose it again
        slow_periods = SLOW_PERIODS if trial.goal is Goal.SLO else 0
        state = replace(set_limit(state, limit, None), measured=trial.previous, slow_periods=slow_periods)
    if state.limit != limit or not state.ready:
        state = replace(set_limit(state, limit, None), ready=ready)
    if state.settings != (settings := _fingerprint(rules, slo)):
        state = ConcurrencyState(limit, state.ready, state.slow_periods, since=state.since, settings=settings)
    if state.ready and state.ready != ready:
        return _rescale(state, limit, state.ready, ready, rules, now=now)
    allowed = find_bounds(rules, ready).clamp(limit)
    return state if allowed == limit else set_limit(state, allowed, now)


def _fingerprint(rules: Concurrency, slo: Slo) -> str:
    """Return a text that changes with the settings on which trials are judged."""
    targets = (slo.sets_latency_target, slo.latency, slo.ttft, slo.itl, slo.quantile, slo.errors)
    return " ".join(map(str, (rules.perInstance, rules.min, rules.max, rules.adaptive, *targets)))


def _rescale(
    state: ConcurrencyState, limit: int, ready_before: int, ready: int, rules: Concurrency, *, now: float
) -> ConcurrencyState:
    """Scale the limit and its trial with the instances. Each server keeps its load, so the measurements still hold."""
    bounds = find_bounds(rules, ready)
    trial = state.trial
    proven = limit if trial is None else trial.previous_limit
    is_baseline = proven == base_limit(rules, ready_before)
    per_instance = state.per_instance or (rules.perInstance if is_baseline else proven / ready_before)
    proven = bounds.clamp(per_instance * ready)
    state = replace(state, limit=proven, ready=ready, since=now, slow_periods=0)
    if trial is None:
        return replace(state, per_instance=per_instance)
    tried = bounds.clamp(limit * ready / ready_before)
    is_still_a_step = tried > proven if trial.goal is Goal.THROUGHPUT else tried < proven
    if is_still_a_step:
        return replace(state, limit=tried, trial=replace(trial, previous_limit=proven))
    return replace(state, trial=None, measured=trial.previous, per_instance=per_instance)


def _record_period(state: ConcurrencyState, context: Context) -> ConcurrencyState:
    """Add a period to the measurement, and count it if it was slow or partly failed."""
    period = context.period.measured
    state = replace(state, measured=pool(state.measured, period, context.limit))
    if period.responses:
        state = replace(state, slow_periods=state.slow_periods + 1 if context.misses_slo(period) else 0)
    if not period.responses and not period.successes:
        return state
    if not period.retried:
        return replace(state, failing_periods=0, failing_overlap=1.0)
    overlap = max(state.failing_overlap, context.period.overlap)
    return replace(state, failing_periods=state.failing_periods + 1, failing_overlap=overlap)


def _is_unused(state: ConcurrencyState, context: Context) -> bool:
    """Return whether the service is idle, or leaves most of a lowered limit unused."""
    period = context.period.measured
    measured = state.measured
    if period.usage >= UNUSED_USAGE:
        return False
    if not period.attempts:
        return True
    is_lowered = context.limit < context.bounds.baseline
    return is_lowered and measured.responses > 0 and measured.usage < UNUSED_USAGE and not context.has_errors(measured)


def _is_low_without_cause(state: ConcurrencyState, context: Context) -> bool:
    """Return whether no trial accounts for a limit below the configured one, as after an edit, and a step is safe."""
    if context.is_adaptive or context.limit >= context.bounds.baseline or state.last_trial:
        return False
    has_headroom = not context.spec.slo.sets_latency_target or state.measured.slo_ratio * RECOVERY_STEP <= 1.0
    return has_headroom and not context.has_errors(state.measured)


def _start_trial(state: ConcurrencyState, context: Context) -> tuple[ConcurrencyState, Reason | None]:
    """Start the trial that is due, if any."""
    goal = choose_goal(state, context)
    if goal is None:
        return state, None
    reasons = {
        Goal.ERRORS: Code.ErrorsExceeded(errors=state.measured.error_ratio, slo=context.spec.slo.errors),
        Goal.SLO: context.period.violation or Code.TryingLowerLimit(),
        Goal.THROUGHPUT: Code.LimitReached(),
        Goal.LATENCY: Code.TryingLowerLimit(),
    }
    trial = Trial(goal, context.now, context.limit, state.measured)
    state = set_limit(state, choose_limit(goal, state, context), context.now)
    return replace(state, trial=trial), reasons[goal]


def _continue_trial(state: ConcurrencyState, trial: Trial, context: Context) -> tuple[ConcurrencyState, Reason | None]:
    """Act on a trial's verdict. A kept step may be followed by the next at once."""
    comparison = Comparison(trial, state.measured, context)
    verdict = comparison.judge()
    if verdict is Verdict.WAIT:
        return state, None
    result = comparison.describe()
    state = replace(state, trial=None, last_trial=str(result))
    if verdict is Verdict.KEEP:
        if trial.goal is Goal.SLO and state.slow_periods:
            state = replace(state, slow_periods=state.slow_periods + 1)  # the period before the trial was slow too
        state = after_kept_trial(state, trial, comparison, context.now)
        state, reason = _start_trial(state, context)
        return state, result if reason is None else reason.and_(result)
    if verdict is Verdict.GO_LOWER and context.limit > context.bounds.lowest:
        state = set_limit(state, choose_limit(trial.goal, state, context), context.now)
        return replace(state, trial=trial), result
    state = after_failed_trial(state, trial, context)
    return set_limit(state, context.bounds.clamp(trial.previous_limit), context.now), result
