"""Decide the concurrency limit every second from the queue's counters, which are exact and complete. Pure."""

from dataclasses import dataclass, field, replace

from trimtab.queue import Inspection, Window, between
from trimtab_common.policy.base import Slo
from trimtab_common.policy.schema import LoadPolicy, Spec
from trimtab_controller.decide.concurrency.algorithm import follow_fleet, next_limit
from trimtab_controller.decide.concurrency.bounds import Bounds, find_bounds
from trimtab_controller.decide.concurrency.context import MIN_FAILURES, Context, LimitInputs, Period
from trimtab_controller.decide.concurrency.evidence import estimate_variation
from trimtab_controller.decide.concurrency.periods import count_attempts, overlooks_errors
from trimtab_controller.decide.concurrency.reasons import explain_change
from trimtab_controller.decide.slo import latency_violation
from trimtab_controller.model.concurrency_state import ConcurrencyState, Measurement
from trimtab_controller.model.reason import Reason
from trimtab_controller.model.snapshot import QueueCounters

MIN_COMPLETIONS = 20
"""The completions that a latency quantile needs."""
MAX_PERIOD_SLO_FACTOR = 10.0
"""With fewer, a period lasts this multiple of the SLO's latency, and a rate window. Shorter understates the tail."""
SPREAD_QUANTILE = 0.95
"""The quantile from which the spread of the response times is estimated."""


@dataclass(frozen=True, slots=True)
class LimitView:
    """The limit in Redis, or None if there is none, and its queue's contents and counters."""

    limit: int | None
    queue: Inspection

    @property
    def counted(self) -> bool:
        """Return whether the queue has ever started a request."""
        return self.queue.counters.at > 0.0


@dataclass(frozen=True, slots=True)
class LimitMove:
    """A change of a limit between ticks. It is refused if the limit is no longer `before` by then.

    After a trial that is kept, only the reason is new.
    """

    policy: str
    queue: str
    before: int
    after: int
    why: str


@dataclass(frozen=True, slots=True)
class LimitState:
    """A policy's state between runs of the limiter.

    Args:
        start: the queue at the start of the current period.
        earlier: how many requests still have to end before response times are those of the current limit.
    """

    rule: ConcurrencyState = field(default_factory=ConcurrencyState)
    start: Inspection | None = None
    earlier: float = 0.0


def next_limit_move(
    policy: LoadPolicy, view: LimitView, inputs: LimitInputs | None, state: LimitState, at: float
) -> tuple[LimitMove | None, LimitState]:
    """Return the change of the concurrency limit to make now, if any, and the limiter's next state.

    Nothing changes until a tick has set a first limit and the queue has counted a request.

    Args:
        inputs: from the last tick; None before the first one.
        at: seconds on any monotonic clock.
    """
    rules = policy.spec.concurrency
    limit = view.limit
    if limit == 0:  # the queue stands until a tick sees a ready server: nothing is learned from that
        return None, LimitState(replace(state.rule, slow_periods=0))
    inputs = inputs or LimitInputs(None)
    ready = inputs.ready or state.rule.ready
    if rules is None or limit is None or not view.counted or ready is None:
        return None, LimitState()
    previous = state.rule
    start = state.start if state.rule.limit == limit else None
    state = LimitState(follow_fleet(state.rule, limit, ready, rules, policy.spec.slo, now=at), start, state.earlier)
    why = None
    if state.rule.limit == limit:
        state, why = _apply_rule(policy.spec, view.queue, inputs, state, bounds=find_bounds(rules, ready), at=at)
    after = state.rule.limit or limit
    if after != limit:
        state = LimitState(state.rule, view.queue, view.queue.in_flight)
        why = why or explain_change(previous, rules, ready, before=limit, after=after)
    move = None if why is None else LimitMove(policy.key, rules.queue, limit, after, str(why))
    return move, state


def _apply_rule(
    spec: Spec, queue: Inspection, inputs: LimitInputs, state: LimitState, *, bounds: Bounds, at: float
) -> tuple[LimitState, Reason | None]:
    """Give the current period to the rule once it is complete, and start the next one."""
    rule = state.rule
    limit = rule.limit or bounds.baseline
    restarted = LimitState(rule, queue, queue.in_flight)
    if state.start is None:
        return restarted, None
    attempts = count_attempts(QueueCounters.select(state.start.counters), QueueCounters.select(queue.counters), limit)
    if attempts is None:
        return restarted, None
    has_enough = attempts.successes >= (state.earlier or MIN_COMPLETIONS) or attempts.failures >= MIN_FAILURES
    if not has_enough and queue.at - state.start.at < _longest_period_seconds(spec, queue):
        return state, None
    window = between(state.start, queue)
    if not isinstance(window, Window):
        return restarted, None
    if state.earlier and rule.trial is None and attempts.attempts:  # these may be the last failures of a trial
        return LimitState(rule, queue, max(state.earlier - attempts.attempts, 0.0)), None
    period = Period(attempts) if state.earlier else _add_response_times(attempts, window, spec.slo)
    if inputs.server_errors > spec.slo.errors and overlooks_errors(rule.measured, inputs.server_errors):
        inputs = replace(inputs, no_growth="the servers report errors that the workers do not")
    rule, why = next_limit(rule, Context(spec, inputs, bounds, limit, period, at))
    return LimitState(rule, queue, max(state.earlier - attempts.successes, 0.0)), why


def _longest_period_seconds(spec: Spec, queue: Inspection) -> float:
    """Return after how long a period with few attempts ends."""
    if spec.slo.sets_latency_target and queue.in_flight:
        return max(MAX_PERIOD_SLO_FACTOR * spec.slo.latency, spec.signals.window)
    return spec.signals.window


def _add_response_times(attempts: Measurement, window: Window, slo: Slo) -> Period:
    """Complete a period with its response times. Their mean follows from Little's law, so running requests count."""
    latency = window.service_quantile_seconds(slo.quantile)
    if not latency or not window.completions or not window.mean_in_flight:
        return Period(attempts)
    mean_seconds = window.mean_in_flight * window.seconds / window.completions
    tail_seconds = window.service_quantile_seconds(SPREAD_QUANTILE)
    measured = replace(
        attempts,
        responses=window.completions,
        mean_seconds=mean_seconds,
        variation=estimate_variation(window.mean_service_seconds or mean_seconds, SPREAD_QUANTILE, tail_seconds),
        slo_ratio=latency / slo.latency,
    )
    return Period(measured, latency_violation(slo, latency) if latency > slo.latency else None)
