"""The limit between two ticks, each second, from the queue's own counters: they are exact, and lack no instance. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from trimtab.queue import Discontinuity, Inspection, Window, between
from trimtab_controller.decide.concurrency.algorithm import LimitInputs, Period, default, follow, next_limit
from trimtab_controller.model.reason import Code
from trimtab_controller.model.state import ConcurrencyState
from trimtab_controller.policy.base import Slo
from trimtab_controller.policy.schema import LoadPolicy

SHORTEST_SECONDS, SHORTEST_SLOS = 0.9, 2.0
"""A period lasts so long, and so many times the SLO's response time: what is in flight must have followed the last move."""
ENOUGH, LONGEST = 20, 5.0
"""Completions that a quantile needs; with fewer, a period lasts up to so many times as long."""


@dataclass(frozen=True, slots=True)
class LimitView:
    """The limit that stands in Redis, None where there is none, and what its queue holds and has counted."""

    limit: int | None
    queue: Inspection

    @property
    def counted(self) -> bool:
        """Whether the queue has ever started anything."""
        return self.queue.counters.at > 0.0


@dataclass(frozen=True, slots=True)
class LimitMove:
    """One move of a limit between two ticks; refused when another limit than `before` stands by then."""

    policy: str
    queue: str
    before: int
    after: int
    why: str


@dataclass(frozen=True, slots=True)
class LimitState:
    """What is remembered of a policy from second to second. `start`: the queue when the running period began."""

    rule: ConcurrencyState = field(default_factory=ConcurrencyState)
    start: Inspection | None = None


def next_second(
    policy: LoadPolicy, view: LimitView, inputs: LimitInputs | None, state: LimitState, at: float
) -> tuple[LimitMove | None, LimitState]:
    """The move to make now, None for none, and what to remember.

    A tick sets the first limit and says how many instances there are; until then, and while the queue has counted nothing, nothing moves.

    Args:
        inputs: as the last tick saw them; None before the first.
        at: seconds on any clock that only goes forward.
    """
    rules, limit, rule_state = policy.spec.concurrency, view.limit, state.rule
    if limit == 0:  # the queue stands until a tick sees a ready server: nothing is learned from that
        return None, LimitState(replace(rule_state, since=None, slow_periods=0))
    ready = (None if inputs is None else inputs.ready) or rule_state.ready
    if rules is None or limit is None or not view.counted or ready is None:
        return None, LimitState()
    after = follow(rules, rule_state, limit, ready)
    why = Code.ReadyInstances(per_instance=rules.perInstance, ready=ready)
    if after == limit:
        window = None if state.start is None or rule_state.limit != limit else between(state.start, view.queue)
        if window is None or isinstance(window, Discontinuity) or rule_state.since is None:
            # A limit that a process before this one has raised is no longer far too low.
            climbing = rule_state.climbing and (rule_state.limit is not None or limit <= default(rules, ready))
            rule_state = replace(rule_state, limit=limit, ready=ready, since=at, climbing=climbing)
            return None, LimitState(rule_state, view.queue)
        period = _period(window, at - rule_state.since, policy.spec.slo, "" if inputs is None else inputs.no_growth)
        if period is None:
            return None, state
        after, why, rule_state = next_limit(rules, policy.spec.slo, rule_state, limit, ready=ready, period=period)
    move = None if after == limit else LimitMove(policy.key, rules.queue, limit, after, str(why))
    return move, LimitState(replace(rule_state, limit=after, ready=ready, since=at), view.queue)


def _period(window: Window, waited: float, slo: Slo, no_growth: str) -> Period | None:
    """What the rule is told of it; None while that is too little to go by."""
    shortest = max(SHORTEST_SECONDS, SHORTEST_SLOS * slo.latency)
    if waited < shortest or (window.completions < ENOUGH and waited < LONGEST * shortest):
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
