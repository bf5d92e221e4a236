"""Whether more replicas are wanted now, whether they would help, and whether there can be any."""

from __future__ import annotations

from math import fsum

from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import Overload
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.policy.schema import Scaling

BUSY = 0.8
"""Share of the limit in flight from which a slow fleet is a busy one."""
FULL = 0.7
"""Mean utilisation from which likewise."""
FEW = 3
"""Fewer instances have no majority."""
LONGEST_RETRY_SECONDS = 600.0
"""No promise reaches further."""


def pressure(view: ServiceView) -> Reason | None:
    """Why more replicas are wanted; None when they are not.

    More requests waiting than in flight is demand, whatever the response times say: the limit hides it from the HPA.
    A slow fleet is demand only if it is busy too; slow and idle is a fault that more replicas would not cure. Errors
    alone never are: replicas that fail are not wanted in greater numbers.
    """
    queue, slow = view.queue, view.level.slow
    if queue is not None and queue.depth > max(queue.in_flight, 0):
        return Code.RequestsWaiting(waiting=queue.depth, in_flight=queue.in_flight)
    busy = None if slow is None else _busy(view)
    return None if slow is None or busy is None else slow.and_(busy)


def unhelpful(view: ServiceView, pressed: Reason | None) -> Reason | None:
    """Why more replicas would not help a fleet that breaks the SLO; None when they may, when it keeps it, or when data are missing."""
    if view.level.slow is None or view.level.missing:
        return None
    # New pods do not tell their CPU for two minutes.
    loads, slo = [load for m in view.serving if (load := m.facts.load) is not None], view.policy.spec.slo.latency
    if pressed is None and loads:
        return Code.SlowWhileIdle(utilisation=fsum(loads) / len(loads))
    slow = [m.name for m in view.serving if m.facts.quantile is not None and m.facts.quantile > slo]
    return Code.OneSlowInstance(instance=slow[0]) if len(view.serving) >= FEW and len(slow) == 1 else None


def overload(view: ServiceView, rules: Scaling | None, lasting: Reason | None) -> Overload | None:
    """Whether there can be no more replicas though they are wanted; None when there can, or when that is not known.

    Args:
        rules: the rules in force, which take the bounds that the policy does not name from the HPA.
    """
    end = None
    if rules is None:
        end = Code.NoScaling()
    elif view.scale is not None and view.hpa is not None:
        running, low = view.scale.spec_replicas, view.hpa.spec.min_replicas
        # At the highest minReplicas, and the HPA's own metrics ask for no more than run.
        settled = low >= rules.min.ceiling and running >= max(low, view.hpa.desired_replicas or 0)
        if running >= rules.max.ceiling or settled:
            end = Code.AtMaxReplicas(ceiling=running)
    return None if lasting is None or end is None else Overload(lasting.and_(end), _retry_after_seconds(view))


def _busy(view: ServiceView) -> Reason | None:
    queue, limit = view.queue, None if view.published is None else view.published.limit
    if queue is not None and queue.depth > 0:
        return Code.RequestsWaiting(waiting=queue.depth, in_flight=queue.in_flight)
    told = fsum(m.facts.in_flight or 0.0 for m in view.serving)
    in_flight = told if queue is None else max(told, queue.in_flight)
    if limit is not None and in_flight >= BUSY * limit:
        return Code.Busy(in_flight=in_flight, limit=limit)
    full = [m.facts.utilisation for m in view.serving if m.facts.utilisation is not None]
    mean = fsum(full) / len(full) if full else None
    if mean is None:  # nothing tells how busy it is: the response time is all there is
        return Code.UnderTraffic() if queue is None and limit is None else None
    return Code.Utilisation(utilisation=mean) if mean >= FULL else None


def _retry_after_seconds(view: ServiceView) -> float | None:
    """How long it takes to serve what waits now, at the rate at which requests finish now; None when that is not known."""
    rates = [m.facts.rate for m in view.serving]
    finished = fsum(rate for rate in rates if rate is not None)
    if view.queue is None or None in rates or finished <= 0.0:
        return None
    return min(view.queue.depth / finished, LONGEST_RETRY_SECONDS)
