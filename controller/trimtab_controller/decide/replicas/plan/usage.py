"""The evidence that a service is in use, and the gaps in the data that keep it from counting as idle."""

from math import fsum

from trimtab_common.signals import Signal
from trimtab_controller.decide.replicas.plan import backlog_usage
from trimtab_controller.decide.slo import list_instances
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.sleep_state import RequestCount, SleepState
from trimtab_controller.model.snapshot import Known, known

UNKNOWN_CALLERS = "whether requests are waiting for a server"
MIN_IN_FLIGHT = 0.5
"""Clients' counts are fractional, so less than half a request counts as none."""
RATE_MEMORY_WINDOWS = 2.0
"""A rate that lasts for this many windows after the last counted request shows requests that nothing counts."""


def evidence_of_use(view: ServiceView, *, uses_rates: bool = True) -> Reason | None:
    """Return what keeps a running service awake; None if nothing does."""
    return _evidence_of_requests(view, uses_rates=uses_rates) or backlog_usage.evidence_of_use(view)


def evidence_of_need(view: ServiceView) -> Reason | None:
    """Return what wakes a sleeping service; None if nothing does."""
    return _evidence_of_requests(view, uses_rates=True) or backlog_usage.evidence_of_need(view)


def _evidence_of_requests(view: ServiceView, *, uses_rates: bool) -> Reason | None:
    """Return what shows that requests wait, run or have just finished; None if nothing does."""
    callers, queue = view.service.callers, view.queue
    if isinstance(callers, Known) and callers.value.wait:
        return Code.SomebodyWaits()
    if queue is not None and (queue.depth > 0 or queue.in_flight > 0):
        return Code.RequestsWaiting(waiting=queue.depth, in_flight=queue.in_flight)
    if (admission := view.admission) is not None:
        level = admission.level
        if level.waiting or level.in_flight or admission.recent.refused or view.low_priority is not None:
            waiting = level.waiting + level.low_priority_waiting
            return Code.RequestsWaiting(waiting=waiting, in_flight=level.in_flight + level.low_priority_in_flight)
    if (traffic := known(view.service.traffic)) is not None and (traffic.open_requests or traffic.transfers):
        return Code.RequestsWaiting(waiting=traffic.waiting, in_flight=traffic.running + traffic.transfers)
    by_clients = callers.value.in_flight if isinstance(callers, Known) else 0.0
    measured = view.serving if uses_rates or view.policy.spec.has_signals else ()  # a gateway's figure is a rate too
    in_flight = max(by_clients, fsum(m.facts.in_flight or 0.0 for m in measured))
    if in_flight >= MIN_IN_FLIGHT or (uses_rates and any(m.facts.rate for m in view.serving)):
        return Code.RequestsWaiting(waiting=0, in_flight=round(in_flight))
    return None


def describe_missing_data(view: ServiceView, state: SleepState) -> str:
    """Describe the missing data that prevents concluding that the service is idle; empty if there is none."""
    if not isinstance(view.service.callers, Known):
        return UNKNOWN_CALLERS
    if view.level.missing:
        return "; ".join(view.level.missing)
    if unseen := backlog_usage.why_running_tasks_are_unseen(view, state):
        return f"whether a task of the backlog still runs ({unseen})"
    without_rate = [] if view.has_only_backlog else [m.name for m in view.serving if m.facts.rate is None]
    return f"no fresh request rate from {list_instances(without_rate)}" if without_rate else ""


def count_requests(view: ServiceView) -> RequestCount | None:
    """Add up a pool member's request counters; None if it has open work, or if they could miss a request."""
    traffic = known(view.service.traffic)
    if view.policy.gpu_pool is None or traffic is None or not traffic.is_complete:
        return None
    if evidence_of_use(view, uses_rates=False) is not None:
        return None
    totals = traffic.totals
    counters: list[float | None] = [totals.arrivals, totals.completions, totals.failures]
    if view.policy.spec.has_signals:  # these also show the requests that bypass the gateways
        counters += [None if m.seen is None else m.seen.fresh_value(Signal.ARRIVED) for m in view.serving]
    return None if None in counters else RequestCount(fsum(filter(None, counters)), view.now)


def find_quiet_since(view: ServiceView, state: SleepState, count: RequestCount | None) -> float | None:
    """Return since when the counters show no request, while rates may still include the last one; None otherwise."""
    previous = state.request_count
    if count is None or previous is None or count.total != previous.total:
        return None
    since = previous.at if state.idle is None else state.idle.since
    return since if view.now - since <= RATE_MEMORY_WINDOWS * view.policy.spec.signals.window else None
