"""The adaptive concurrency limit: decrease it while the SLO is violated, and increase it while it binds with headroom.

On a saturated fleet, latency grows in proportion to the limit (Little's law). A limit raised by a tenth from below 80 %
of the SLO therefore stays within it, and one lowered by a fifth returns to it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from trimtab_common.policy.base import Slo
from trimtab_common.policy.concurrency_limit import base_limit
from trimtab_common.policy.schema import Concurrency
from trimtab_controller.decide.slo import latency_violation
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.state import ConcurrencyState

DECREASE_FACTOR = 0.8
"""One step down. It is also the share of the SLO that counts as headroom, and of the limit from which it binds."""
INCREASE_FACTOR = 1.1
"""One step up. It is small enough to stay within the SLO."""
STARTUP_INCREASE_FACTOR = 1.25
"""One step up until the first SLO violation, so that a limit that is far too low rises quickly."""
RECOVERY_FACTOR = 1.03
"""One step up close to the SLO. It is small, because there the limit may be what keeps the SLO."""
SLOW_PERIODS = 2
"""Periods in a row over the SLO after which the limit is lowered: one may be chance."""
DEFAULT_CEILING_FACTOR = 4
"""Without `max`, an adaptive limit grows to this multiple of the base limit. It needs some ceiling: with a loose SLO or
an unknown load it would grow without end, and then take many periods to come down in an overload.
"""
MIN_DEFAULT_CEILING = 200
"""The lowest such ceiling, which leaves room to grow for a small fleet with the default `perInstance`."""


@dataclass(frozen=True, slots=True)
class Period:
    """The measurements of a period in which the limit was constant.

    Args:
        in_flight: the mean number of requests in flight, if known.
        latency: the response time at the SLO's quantile in seconds; None if no request finished.
        no_growth: why the limit must not exceed `perInstance` times the ready instances; empty if it may.
        missing: which data is missing; empty if none is.
        violation: how the SLO is violated, if `latency` alone does not say so.
    """

    in_flight: float | None
    latency: float | None
    no_growth: str = ""
    missing: str = ""
    violation: Reason | None = None


@dataclass(frozen=True, slots=True)
class LimitInputs:
    """What the limit depends on besides the queue's own counters.

    Args:
        ready: the number of serving instances, if known.
        no_growth: why the limit must not exceed `perInstance` times the ready instances; empty if it may.
    """

    ready: int | None
    no_growth: str = ""


def rescale_for_instances(rules: Concurrency, state: ConcurrencyState, limit: int, ready: int) -> int:
    """Scale the limit in proportion to the change in ready instances.

    A limit that something else has set in the meantime is assumed to fit the current instances already.
    """
    scaled = limit * ready // state.ready if state.ready and state.limit == limit else limit
    return _clamp_limit(rules, scaled, ready)


def next_limit(
    rules: Concurrency, slo: Slo, state: ConcurrencyState, limit: int, *, ready: int, period: Period
) -> tuple[int, Reason, ConcurrencyState]:
    """Return the concurrency limit for the next period, its reason and the new state, from the last period's
    latency.
    """
    base = base_limit(rules, ready)
    latency = period.latency if follows_latency(rules, slo) else None
    if period.missing:  # missing data lowers nothing, and undoes earlier decreases
        after = max(limit, min(base, _increase(limit, STARTUP_INCREASE_FACTOR)))
        return after, Code.MissingData(what=period.missing), replace(state, limit=after, ready=ready, slow_periods=0)
    binds = is_binding(limit, period.in_flight)
    slow_periods = state.slow_periods + 1 if latency is not None and latency > slo.latency and binds else 0
    climbing = state.climbing and slow_periods < SLOW_PERIODS
    after, why = limit, Code.ReadyInstances(per_instance=rules.perInstance, ready=ready)
    if latency is not None and slow_periods >= SLOW_PERIODS:
        after = min(int(limit * DECREASE_FACTOR), limit - 1)
        why = period.violation or latency_violation(slo, latency)
    elif latency is None or latency <= DECREASE_FACTOR * slo.latency:
        if limit < base:
            after = min(base, _increase(limit, STARTUP_INCREASE_FACTOR))
        elif binds and latency is not None and not period.no_growth:
            after, why = _increase(limit, STARTUP_INCREASE_FACTOR if climbing else INCREASE_FACTOR), Code.LimitReached()
    elif latency <= slo.latency and limit < base:  # near the SLO: slowly undo earlier decreases
        after = min(base, _increase(limit, RECOVERY_FACTOR))
    after = _clamp_limit(rules, after, ready)
    return after, why, replace(state, limit=after, ready=ready, slow_periods=slow_periods, climbing=climbing)


def follows_latency(rules: Concurrency, slo: Slo) -> bool:
    """Return whether latency moves the limit. A default target may not fit the model, so only `adaptive` uses one."""
    return rules.adaptive or slo.sets_latency_target


def is_binding(limit: int, in_flight: float | None) -> bool:
    """Return whether the limit is nearly used up, which is assumed if the requests in flight are unknown."""
    return in_flight is None or in_flight >= DECREASE_FACTOR * limit


def highest_limit(rules: Concurrency, ready: int) -> int:
    """Return the base limit or, for an adaptive one, the policy's `max` or else the default ceiling."""
    base = base_limit(rules, ready)
    if not rules.adaptive:
        return base
    if "max" in rules.model_fields_set:
        return rules.max
    return min(max(DEFAULT_CEILING_FACTOR * base, MIN_DEFAULT_CEILING), rules.max)


def lowest_adaptive_limit(rules: Concurrency, ready: int) -> int:
    """Return how far latency may lower the limit: to half of the base limit, and to one request for each server.

    Otherwise an SLO that the service cannot meet at any load would throttle it down to `min`, and leave servers idle.
    """
    return max(base_limit(rules, ready) // 2, min(ready, rules.max))


def _clamp_limit(rules: Concurrency, limit: int, ready: int) -> int:
    """Keep a limit between the lowest adaptive limit and the highest limit."""
    return min(max(limit, lowest_adaptive_limit(rules, ready), rules.min), highest_limit(rules, ready))


def _increase(limit: int, factor: float) -> int:
    """Multiply a limit by `factor`, raising it by at least one."""
    return max(int(limit * factor), limit + 1)
