"""The rule for the queue's limit: lower while requests are too slow, higher while the limit binds and the SLO has room.

Once a fleet is full, more requests in flight only wait: by Little's law the response time grows in proportion to the limit. So a limit
that is raised by a tenth from below 80 % of the SLO stays inside it, and one that is lowered by a fifth comes back to it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from trimtab_controller.decide.slo import exceeded
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.state import ConcurrencyState
from trimtab_controller.policy.base import Slo
from trimtab_controller.policy.schema import Concurrency

LOWER = 0.8
"""Factor of one step down; also the share of the SLO up to which there is room, and of the limit from which it binds."""
RAISE, CLIMB = 1.1, 1.25
"""Factors of one step up; the second one until requests are too slow for the first time."""
REGAIN = 1.03
"""Factor of one step up near the SLO. It is small, because there the limit may be what keeps the SLO."""
SLOW_PERIODS = 2
"""Periods in a row over the SLO after which the limit is lowered: one may be chance."""


@dataclass(frozen=True, slots=True)
class Period:
    """What is known of a time in which the limit stood still.

    Args:
        in_flight: mean number of requests in flight; None when not known.
        latency: response time at the SLO's quantile, seconds; None when nothing finished.
        no_growth: why the limit must not rise above `perInstance` x ready instances, in words; empty when it may.
        missing: what is not known, in words; empty when all is.
    """

    in_flight: float | None
    latency: float | None
    no_growth: str = ""
    missing: str = ""


@dataclass(frozen=True, slots=True)
class LimitInputs:
    """What the queue's counters cannot tell.

    Args:
        ready: instances that serve; None when not known.
        no_growth: why the limit must not rise above `perInstance` x ready instances, in words; empty when it may.
    """

    ready: int | None
    no_growth: str = ""


def default(rules: Concurrency, ready: int) -> int:
    """What so many ready instances hold, inside the policy's range: also what the queue goes back to without a controller."""
    return min(max(rules.perInstance * ready, rules.min), rules.max)


def follow(rules: Concurrency, state: ConcurrencyState, limit: int, ready: int) -> int:
    """The limit that stands, for the instances of now: in proportion to them, at once, both ways.

    A limit that something else has set meanwhile was made for the instances of now.
    """
    scaled = limit * ready // state.ready if state.ready and state.limit == limit else limit
    return _allowed(rules, scaled, ready)


def next_limit(
    rules: Concurrency, slo: Slo, state: ConcurrencyState, limit: int, *, ready: int, period: Period
) -> tuple[int, Reason, ConcurrencyState]:
    """The limit after a period in which `limit` stood, why, and the state to keep."""
    base, latency = default(rules, ready), period.latency
    if period.missing:  # lowers nothing, and what was lowered comes back
        after = max(limit, min(base, _higher(limit, CLIMB)))
        return after, Code.MissingData(what=period.missing), replace(state, limit=after, ready=ready, slow_periods=0)
    binds = period.in_flight is None or period.in_flight >= LOWER * limit
    slow_periods = state.slow_periods + 1 if latency is not None and latency > slo.latency and binds else 0
    climbing = state.climbing and slow_periods < SLOW_PERIODS
    after, why = limit, Code.ReadyInstances(per_instance=rules.perInstance, ready=ready)
    if latency is not None and slow_periods >= SLOW_PERIODS:
        after = min(int(limit * LOWER), limit - 1)
        why = exceeded(slo, latency)
    elif latency is None or latency <= LOWER * slo.latency:
        if limit < base:
            after = min(base, _higher(limit, CLIMB))
        elif binds and latency is not None and not period.no_growth:
            after, why = _higher(limit, CLIMB if climbing else RAISE), Code.LimitReached()
    elif latency <= slo.latency and limit < base:  # a service may always take so long: what was lowered comes back
        after = min(base, _higher(limit, REGAIN))
    after = _allowed(rules, after, ready)
    return after, why, replace(state, limit=after, ready=ready, slow_periods=slow_periods, climbing=climbing)


def half(rules: Concurrency, ready: int) -> int:
    """Of what the instances hold. Slow requests lower no limit below it: with so few in flight, hardly a request waits for others.

    Without it, an SLO that the service cannot keep at all would take the limit down to `min` and stop the service.
    """
    return default(rules, ready) // 2


def _allowed(rules: Concurrency, limit: int, ready: int) -> int:
    return min(max(limit, half(rules, ready), rules.min), rules.max if rules.adaptive else default(rules, ready))


def _higher(limit: int, factor: float) -> int:
    return max(int(limit * factor), limit + 1)
