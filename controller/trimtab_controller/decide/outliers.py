"""Find the instances that fail or are slow while the others do not.

A saturated instance is not an outlier, since its backlog already reduces its weight. A new instance is not a baseline,
since it is fast only because it is idle. A problem that most instances share is an overload.
"""

from collections.abc import Mapping
from math import inf
from statistics import median_low

from trimtab_common.policy.schema import Spec
from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import MIN_REQUESTS_FOR_EVIDENCE, InstanceMetrics, Member
from trimtab_controller.model.state import InstanceFault

MIN_FAILING_ERROR_RATIO = 0.1
"""No instance counts as failing below this error ratio, however strict the SLO is."""
FAILING_SLO_FACTOR = 10.0
"""An instance counts as failing when its error ratio exceeds this multiple of the SLO's."""
PEER_ERROR_FACTOR = 2.0
"""A failing instance must have this many times the errors of its peers. Less ejects one for its callers' bad inputs."""
SATURATED_UTILISATION = 0.8
"""From this utilisation on, slowness is attributed to load rather than to a fault."""
SLOW_MEDIAN_FACTOR = 2.0
"""An instance counts as slow when its latency exceeds this multiple of the fleet's median."""


def find_faults(
    spec: Spec, fleet: tuple[Member, ...], now: float, slowdowns: Mapping[str, float]
) -> Mapping[str, InstanceFault]:
    """Return the fault of each failing or slow instance, by name. Empty if the policy has no routing to act on it.

    Args:
        slowdowns: for an LLM, by which factor each server's tokens are slower than the median server's.
    """
    if spec.routing is None:
        return {}
    routable = [member for member in fleet if member.routable]
    settled = spec.routing.slowStart + spec.signals.window
    new = {
        member.name
        for member in routable
        if member.memory.serving_since is not None and now - member.memory.serving_since < settled
    }
    tokens, failing = is_judged_by_tokens(spec), failing_error_ratio(spec)
    seconds = {member.name: member.facts.quantile if tokens else member.facts.latency for member in routable}
    settled_seconds = [s for name, s in seconds.items() if s is not None and name not in new]
    median_seconds, threshold_seconds = (
        median_low(settled_seconds) if settled_seconds else inf,
        slow_latency_seconds(spec),
    )
    slow = max(threshold_seconds, SLOW_MEDIAN_FACTOR * median_seconds)
    excused = new
    if spec.is_llm and spec.routing.slowAbove is None:
        # An LLM server's latencies depend on its requests, so they only show that its slowness violates the SLO.
        slow = threshold_seconds
        excused = new | {member.name for member in routable if not _has_slow_tokens(member, slowdowns)}
    if median_seconds > threshold_seconds:
        slow = inf
    # Filter cheaply first, since most instances are healthy.
    candidates = [
        member
        for member in routable
        if member.facts.is_rejecting or (member.facts.errors or 0.0) > failing or (seconds[member.name] or 0.0) > slow
    ]
    faults = ((member.name, _classify(member, spec, inf if member.name in excused else slow)) for member in candidates)
    return {name: fault for name, fault in faults if fault is not None}


def failing_error_ratio(spec: Spec) -> float:
    """Return the error ratio above which an instance counts as failing."""
    return max(FAILING_SLO_FACTOR * spec.slo.errors, MIN_FAILING_ERROR_RATIO)


def slow_latency_seconds(spec: Spec) -> float:
    """Return the latency above which an instance can count as slow."""
    slow_above = None if spec.routing is None else spec.routing.slowAbove
    return spec.slo.latency if slow_above is None else slow_above


def is_judged_by_tokens(spec: Spec) -> bool:
    """Return whether slowness is judged by token times: the SLO has them, and the policy sets no `slowAbove`."""
    return bool(spec.slo.tokens) and (spec.routing is None or spec.routing.slowAbove is None)


def judged_latency(metrics: InstanceMetrics, spec: Spec) -> float | None:
    """Return the instance's latency in seconds that is compared with the slowness threshold."""
    return metrics.quantile if is_judged_by_tokens(spec) else metrics.latency


def _has_slow_tokens(member: Member, slowdowns: Mapping[str, float]) -> bool:
    """Return whether an LLM server's tokens are slow. With a backlog, every step may include a prefill."""
    has_backlog = member.seen is not None and member.seen.fresh_value(Signal.QUEUE)
    return slowdowns.get(member.name, 1.0) > SLOW_MEDIAN_FACTOR and not has_backlog


def _classify(member: Member, spec: Spec, slow: float) -> InstanceFault | None:
    """Return whether an instance is failing or slow, given enough requests as evidence; None if it is neither."""
    metrics = member.facts
    if metrics.is_rejecting:
        return InstanceFault.FAILING
    if metrics.rate == 0.0:
        return None
    requests = inf if metrics.rate is None else metrics.rate * spec.signals.window
    if (
        metrics.errors is not None
        and metrics.errors > failing_error_ratio(spec)
        and metrics.errors * requests >= MIN_REQUESTS_FOR_EVIDENCE
    ):
        return InstanceFault.FAILING
    full = metrics.load is None or metrics.load >= SATURATED_UTILISATION  # an unknown load does not count as idle
    seconds = judged_latency(metrics, spec)
    return (
        InstanceFault.SLOW
        if seconds is not None and seconds > slow and requests >= MIN_REQUESTS_FOR_EVIDENCE and not full
        else None
    )
