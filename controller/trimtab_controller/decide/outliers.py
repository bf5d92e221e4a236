"""Which instances fail or are slow now, while the others are not.

Full is no outlier: an instance that is slow because it works as much as it can gets fewer requests by its backlog. New is
no yardstick: an instance that has just begun is quick because it is idle. A trouble that most share is an overload. One
that is a little slower than the usual one has a smaller weight already.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from statistics import median_low

from trimtab_controller.decide.instances import PROOF, Facts, Member
from trimtab_controller.model.state import InstanceFault
from trimtab_controller.policy.schema import Spec

FAILING_TIMES_SLO, FAILING_LEAST = 10.0, 0.1
"""An instance fails when its error ratio is over ten times the SLO's, and over one request in ten."""
FULL = 0.8
"""Utilisation from which an instance is slow because it is full."""
SLOW_TIMES_USUAL = 2.0
"""An instance is slow when it takes so many times as long as the usual one."""


def faults_of(spec: Spec, fleet: tuple[Member, ...], now: float) -> Mapping[str, InstanceFault]:
    """What is wrong, by instance. Empty without routing: nothing would cure it."""
    if spec.routing is None:
        return {}
    routable = [m for m in fleet if m.routable]
    settled = spec.routing.slowStart + spec.signals.window
    new = {m.name for m in routable if m.memory.serving_since is not None and now - m.memory.serving_since < settled}
    tokens, failing = by_tokens(spec), failing_from(spec)
    seconds = {m.name: m.facts.quantile if tokens else m.facts.latency for m in routable}
    settled_seconds = [s for name, s in seconds.items() if s is not None and name not in new]
    usual, most = median_low(settled_seconds) if settled_seconds else inf, slow_from(spec)
    slow = max(most, SLOW_TIMES_USUAL * usual) if usual <= most else inf
    # Most are neither.
    odd = [m for m in routable if (m.facts.errors or 0.0) > failing or (seconds[m.name] or 0.0) > slow]
    faults = ((m.name, _fault(m, spec, inf if m.name in new else slow)) for m in odd)
    return {name: fault for name, fault in faults if fault is not None}


def failing_from(spec: Spec) -> float:
    """The error ratio from which an instance fails."""
    return max(FAILING_TIMES_SLO * spec.slo.errors, FAILING_LEAST)


def slow_from(spec: Spec) -> float:
    """The response time from which an instance is slow, seconds."""
    slow_above = None if spec.routing is None else spec.routing.slowAbove
    return spec.slo.latency if slow_above is None else slow_above


def by_tokens(spec: Spec) -> bool:
    """Whether an instance is slow by its tokens: the SLO is of them, and the policy gives no `slowAbove`."""
    return bool(spec.slo.tokens) and (spec.routing is None or spec.routing.slowAbove is None)


def response_time(f: Facts, spec: Spec) -> float | None:
    """What `slow_from` is compared with, seconds."""
    return f.quantile if by_tokens(spec) else f.latency


def _fault(m: Member, spec: Spec, slow: float) -> InstanceFault | None:
    f = m.facts
    if f.rate == 0.0:
        return None
    requests = inf if f.rate is None else f.rate * spec.signals.window
    if f.errors is not None and f.errors > failing_from(spec) and f.errors * requests >= PROOF:
        return InstanceFault.FAILING
    full = f.load is None or f.load >= FULL  # not known is not idle
    seconds = response_time(f, spec)
    return InstanceFault.SLOW if seconds is not None and seconds > slow and requests >= PROOF and not full else None
