"""Make the load that admission control hides visible to the scaling rules.

Admission control keeps the servers' latency within the SLO, and caps the CPU usage and the running requests on which an
HPA scales. Left to those metrics, a full fleet would look healthy, and its capacity would be probed upwards.
"""

from dataclasses import replace
from math import ceil, fsum, sqrt

from trimtab_controller.decide.instances import MIN_REQUESTS_FOR_EVIDENCE
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import ServiceLevel
from trimtab_controller.model.reason import Code, Reason

MAX_LOAD_FACTOR = 4.0
"""The highest ratio of offered to served load that is believed. Hung servers would otherwise ask for any number."""
NEAR_SLO_VIOLATION_SHARE = 0.2
"""From this share of the violations that the SLO allows, the fleet has no headroom."""
NEAR_SLO_LATENCY_SHARE = 0.95
"""The latency of such a fleet as a share of the SLO: no violation, but too high for any rule to try more load."""
MIN_OVERLOAD_LATENCY_SHARE = 1.05
"""The lowest latency of an overloaded fleet as a share of the SLO."""
SURGE_DEVIATIONS = 4.0
"""How many standard deviations one interval's arrivals must exceed the mean by. Fewer start replicas for noise."""
DEFAULT_SLOTS = 8
"""The requests that one LLM server takes at once after a cold start, if the policy has no `concurrency`."""


def overload_reason(view: ServiceView) -> Reason | None:
    """Return what shows at the gateways that the running servers are full, or None. A cold start does not count."""
    admission = view.admission
    if admission is None:
        return None
    allowed = 1.0 - view.policy.spec.slo.quantile
    if admission.warm.violations >= MIN_REQUESTS_FOR_EVIDENCE and admission.warm.violation_ratio > allowed:
        return Code.AdmissionViolations(share=admission.warm.violation_ratio, allowed=allowed)
    if admission.is_backlogged:
        return Code.RequestsWaiting(waiting=admission.level.waiting, in_flight=admission.level.in_flight)
    return None


def callers_level(view: ServiceView) -> ServiceLevel:
    """Return the service level that callers see, in which refused and late requests violate the SLO."""
    slo, level = view.policy.spec.slo, view.level
    if view.admission is None:
        return level
    overload = overload_reason(view)
    if overload is not None:
        slo_share = max(load_factor(view), MIN_OVERLOAD_LATENCY_SHARE)
    elif view.admission.warm.violation_ratio > NEAR_SLO_VIOLATION_SHARE * (1.0 - slo.quantile):
        slo_share = NEAR_SLO_LATENCY_SHARE
    else:
        return level
    latency = None if level.latency is None else max(level.latency, slo_share * slo.latency)
    return replace(level, latency=latency, slow=level.slow or overload)


def full_replica_rps(view: ServiceView) -> float:
    """Return the requests/s that overloaded gateways admit to each replica, or 0 if that is unknown.

    The servers' own rates still include the time before the overload. The gateways' count is too high beside a canary,
    and while replicas join or leave.
    """
    if view.admission is None or view.service.others or overload_reason(view) is None:
        return 0.0
    is_steady = all(totals.replicas == len(view.serving) for totals in view.admission.state.totals[-3:])
    return (view.admission.saturated_rps or 0.0) if is_steady else 0.0


def surge_rps(view: ServiceView, mean_rps: float) -> float:
    """Return the gateways' latest arrival rate if it is clearly above the mean, and otherwise 0.

    Their counters are current, whereas the mean lags by a scrape and half a minute.
    """
    if view.admission is None:
        return 0.0
    latest = view.admission.latest
    expected = mean_rps * latest.seconds
    is_surge = latest.arrived > expected + SURGE_DEVIATIONS * sqrt(max(expected, 1.0))
    return latest.per_second(latest.arrived) if is_surge else 0.0


def cold_start_ceiling(view: ServiceView, queued: int) -> int | None:
    """Return the replicas that could take all requests of a cold start at once; None outside a cold start.

    A service that scales to zero has often seen only light load, so its learned capacity is far too low.

    Args:
        queued: the requests that wait in Redis.
    """
    admission = view.admission
    if admission is None or not admission.is_cold:
        return None
    in_servers = fsum(member.facts.in_flight or 0.0 for member in view.serving)
    waiting = admission.level.waiting + queued
    requests = waiting + admission.recent.refused + max(admission.level.in_flight, in_servers)
    return max(ceil(requests / assumed_slots(view)), len(view.serving), 1)


def assumed_slots(view: ServiceView) -> int:
    """Return how many requests a replica that has not served yet is expected to take at once."""
    concurrency = view.policy.spec.concurrency
    return DEFAULT_SLOTS if concurrency is None else concurrency.perInstance


def load_factor(view: ServiceView) -> float:
    """Return the ratio of the offered load to the load that the servers take, from 1 to `MAX_LOAD_FACTOR`."""
    if view.admission is None:
        return 1.0
    window = view.admission.warm
    # The servers may also get requests from queue workers and from clients that bypass the gateway.
    served_rps = max(window.per_second(window.admitted), fsum(member.facts.served for member in view.serving))
    if served_rps <= 0.0:
        return MAX_LOAD_FACTOR
    unseen_rps = max(window.unseen_rps, view.admission.latest.unseen_rps)  # the window may predate the overload
    return min(max(1.0 + unseen_rps / served_rps, 1.0), MAX_LOAD_FACTOR)
