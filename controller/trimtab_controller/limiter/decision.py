"""Decide the concurrency limit every second from the queue's counters, which are exact and complete. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from trimtab.queue import Discontinuity, Inspection, Window, between
from trimtab_common.policy.base import Slo
from trimtab_common.policy.concurrency_limit import base_limit
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.decide.concurrency.algorithm import LimitInputs, Period, next_limit, rescale_for_instances
from trimtab_controller.model.reason import Code
from trimtab_controller.model.state import ConcurrencyState

MIN_PERIOD_SECONDS = 0.9
"""Just under one run of the limiter, so that jitter does not double a period."""
MIN_PERIOD_SLO_FACTOR = 2.0
"""A period also lasts this multiple of the SLO's latency, so that the last change has taken effect."""
MIN_COMPLETIONS = 20
"""The completions that a latency quantile needs."""
MAX_PERIOD_FACTOR = 5.0
"""With fewer completions, a period is extended up to this multiple of its minimum length."""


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
    """A change of a limit between ticks. It is refused if the limit is no longer `before` by then."""

    policy: str
    queue: str
    before: int
    after: int
    why: str


@dataclass(frozen=True, slots=True)
class LimitState:
    """A policy's state between runs of the limiter. `start` is the queue at the start of the current period."""

    rule: ConcurrencyState = field(default_factory=ConcurrencyState)
    start: Inspection | None = None


def next_limit_move(
    policy: LoadPolicy, view: LimitView, inputs: LimitInputs | None, state: LimitState, at: float
) -> tuple[LimitMove | None, LimitState]:
    """Return the change of the concurrency limit to make now, if any, and the limiter's next state.

    Nothing changes until a tick has set a first limit and the queue has counted a request.

    Args:
        inputs: from the last tick; None before the first one.
        at: seconds on any monotonic clock.
    """
    rules, limit, rule_state = policy.spec.concurrency, view.limit, state.rule
    if limit == 0:  # the queue stands until a tick sees a ready server: nothing is learned from that
        return None, LimitState(replace(rule_state, since=None, slow_periods=0))
    ready = (None if inputs is None else inputs.ready) or rule_state.ready
    if rules is None or limit is None or not view.counted or ready is None:
        return None, LimitState()
    after = rescale_for_instances(rules, rule_state, limit, ready)
    why = Code.ReadyInstances(per_instance=rules.perInstance, ready=ready)
    if after == limit:
        window = None if state.start is None or rule_state.limit != limit else between(state.start, view.queue)
        if window is None or isinstance(window, Discontinuity) or rule_state.since is None:
            # A limit that a process before this one has raised is no longer far too low.
            climbing = rule_state.climbing and (rule_state.limit is not None or limit <= base_limit(rules, ready))
            rule_state = replace(rule_state, limit=limit, ready=ready, since=at, climbing=climbing)
            return None, LimitState(rule_state, view.queue)
        period = _completed_period(
            window, at - rule_state.since, policy.spec.slo, "" if inputs is None else inputs.no_growth
        )
        if period is None:
            return None, state
        after, why, rule_state = next_limit(rules, policy.spec.slo, rule_state, limit, ready=ready, period=period)
    move = None if after == limit else LimitMove(policy.key, rules.queue, limit, after, str(why))
    return move, LimitState(replace(rule_state, limit=after, ready=ready, since=at), view.queue)


def _completed_period(window: Window, waited: float, slo: Slo, no_growth: str) -> Period | None:
    """Summarize the queue's counters since the last change, or return None while the period is too short to judge."""
    shortest = max(MIN_PERIOD_SECONDS, MIN_PERIOD_SLO_FACTOR * slo.latency)
    if waited < shortest or (window.completions < MIN_COMPLETIONS and waited < MAX_PERIOD_FACTOR * shortest):
        return None
    in_flight = window.mean_slots
    if window.mean_in_flight > 0.0:
        in_flight += in_flight / window.mean_in_flight - 1.0  # the next one needs more than one slot if it costs more
    latency = window.service_quantile_seconds(slo.quantile)
    if latency is None and in_flight > 0.0:
        latency = waited  # nothing finished: it takes at least so long
    # They may have timed out, and then only quick ones are counted.
    if window.failures > (1.0 - slo.quantile) * (window.failures + window.completions):
        no_growth = no_growth or "too many attempts fail"
    return Period(in_flight, latency, no_growth)
