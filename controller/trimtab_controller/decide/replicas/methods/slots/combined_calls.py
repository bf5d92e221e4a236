"""Estimate what a fleet that gets combined requests would need with larger calls.

Such a fleet is busy at almost any size, because fewer replicas get larger calls. The gateways report the time that
the largest reachable calls would save. The latency target decides how much of that is planned with.
"""

from typing import NamedTuple

from trimtab_common.policy.base import Slo
from trimtab_controller.decide.replicas.measure.slot_speed import ENOUGH_FINISHED
from trimtab_controller.decide.replicas.measure.traffic_history import span_of
from trimtab_controller.model.slots_state import SlotsState, TrafficCounts

MEAN_SLO_SHARE = 0.6
"""Calls may grow until the mean response takes this part of the target. More saves replicas, and misses more."""
MAX_GROWTH = 8.0
"""The most by which one scale-down multiplies a call's size. More converges sooner, and trusts the estimate more."""
LATE_BUDGET_SHARE = 0.5
"""Calls do not grow while late requests use this part of the error budget, as a mean hides a slow minority."""


class CombinedCalls(NamedTuple):
    """The calls of a span of time. Both figures are 1 if no requests were combined.

    Args:
        size: the mean number of requests in a call.
        time_share: the part of the slots' busy time that would remain with larger calls.
    """

    size: float = 1.0
    time_share: float = 1.0


def recent_calls(slo: Slo, state: SlotsState) -> CombinedCalls:
    """Return the calls of the requests from which the current duration is measured."""
    return calls_of(slo, span_of(state.spans, finished=ENOUGH_FINISHED))


def calls_of(slo: Slo, span: TrafficCounts) -> CombinedCalls:
    """Return a span's calls. A response time grows at most in proportion to their size."""
    if not (span.riders and span.response_seconds and span.busy_seconds):
        return CombinedCalls()
    completed = span.finished - span.failed
    if span.late + span.refused > LATE_BUDGET_SHARE * (1.0 - slo.quantile) * completed:
        return CombinedCalls(span.call_size)
    growth = min(max(MEAN_SLO_SHARE * slo.latency * completed / span.response_seconds, 1.0), MAX_GROWTH)
    shareable = min(span.shareable_seconds / span.busy_seconds, 1.0)
    return CombinedCalls(span.call_size, 1.0 - shareable * (1.0 - 1.0 / growth))
