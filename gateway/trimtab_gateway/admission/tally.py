"""Counts what happens to a service's requests, each under the service and class that it is demand for.

A job, or a worker's request with a lease, is not counted: the controller already finds it in its queue. This module
is pure.
"""

from collections.abc import Collection
from math import inf

from trimtab.contract import Admission
from trimtab_gateway.admission.counters import AdmissionCounters, Refusal
from trimtab_gateway.admission.refusal import slo_of
from trimtab_gateway.admission.waiter import Waiter
from trimtab_gateway.request.traffic import (
    LOW_PRIORITY,
    TRAFFIC_CLASSES,
    TrafficClass,
)


class Tally:
    """The counters and gauges of one hold queue. Times are monotonic.

    Attributes:
        waiting: the requests of each class in the hold queue.
        in_flight: those that it has released.
        demand_waiting_since: when `waiting_demand` last rose from zero.
    """

    def __init__(self) -> None:
        self.counters = AdmissionCounters()
        self.waiting: dict[TrafficClass, set[Waiter]] = {traffic: set() for traffic in TRAFFIC_CLASSES}
        self.in_flight: dict[TrafficClass, set[Waiter]] = {traffic: set() for traffic in TRAFFIC_CLASSES}
        self.demand_waiting_since = -inf

    @property
    def waiting_demand(self) -> int:
        """The waiting requests for which the service should grow."""
        return sum(len(each) for traffic, each in self.waiting.items() if traffic.is_demand and not traffic.yields)

    @property
    def low_priority_requests(self) -> tuple[int, int]:
        """The numbers of LLM requests of low priority that wait, and that are in flight."""
        return len(self.waiting[LOW_PRIORITY]), len(self.in_flight[LOW_PRIORITY])

    @property
    def requests_from_queues(self) -> int:
        """The requests in flight that their queues count."""
        return sum(len(each) for traffic, each in self.in_flight.items() if not traffic.is_demand)

    def record_arrival(self, waiter: Waiter) -> None:
        """Count a request that is subject to admission control."""
        self.counters.arrived += _is_new_demand(waiter)

    def record_yield(self, waiter: Waiter) -> None:
        """Count a request if it may use only spare capacity."""
        if waiter.yield_reason is not None and waiter.traffic.is_demand:
            self.counters.yielded[waiter.yield_reason] += 1

    def record_hold(self, waiter: Waiter) -> None:
        """Note that a request waits."""
        traffic = waiter.traffic
        waiting = self.waiting[traffic]
        if not waiting and traffic.is_demand and not traffic.yields:
            self.demand_waiting_since = waiter.arrived_at
        waiting.add(waiter)

    def record_admission(self, waiter: Waiter, now: float) -> None:
        """Count a request that is about to be routed."""
        self.record_end_of_wait(waiter)
        self.in_flight[waiter.traffic].add(waiter)
        if not waiter.traffic.is_demand or not waiter.is_counted or waiter.is_requeued:
            return
        wait_seconds = now - waiter.arrived_at
        self.counters.count_admission(wait_seconds, waiter.uncached_bytes, is_low_priority=waiter.traffic.yields)

    def record_refusal(self, waiter: Waiter, reason: Refusal, *, was_waiting: bool) -> None:
        """Count a request that leaves without a server."""
        self.record_end_of_wait(waiter)
        if not waiter.traffic.is_demand or not (waiter.is_counted or was_waiting or reason is not Refusal.ABANDONED):
            return
        counters = self._counters_for_wait(waiter)
        counters.refused[reason] += 1
        counters.low_priority_refused += waiter.traffic.yields
        if counters is not self.counters:
            counters.arrived += _is_new_demand(waiter)

    def record_response(self, waiter: Waiter, rules: Admission | None, now: float) -> None:
        """Count a request that has missed the SLO only by its wait, which the server's own metrics do not show."""
        slo_seconds = None if rules is None else slo_of(waiter, rules)
        if slo_seconds is not None and waiter.has_slo and waiter.permit is not None and waiter.traffic.is_demand:
            is_late = now - waiter.permit.granted_at <= slo_seconds < now - waiter.arrived_at
            self._counters_for_wait(waiter).late += is_late

    def record_end(self, waiter: Waiter) -> None:
        """Stop counting a request as in flight."""
        self.in_flight[waiter.traffic].discard(waiter)

    def record_end_of_wait(self, waiter: Waiter) -> None:
        """Stop counting a request as waiting."""
        self.waiting[waiter.traffic].discard(waiter)

    def _counters_for_wait(self, waiter: Waiter) -> AdmissionCounters:
        """Return the counters of the service whose servers a request has waited for, so that only that one grows."""
        if waiter.remote_prefill and waiter.room.waits_for_prefill:
            return waiter.remote_prefill.counters
        return self.counters


def count_waiting_for_prefill(waiters: Collection[Waiter]) -> int:
    """Count the requests that are demand, and that only their prefill servers hold back."""
    return sum(each.room.waits_for_prefill and each.traffic.is_demand and not each.traffic.yields for each in waiters)


def _is_new_demand(waiter: Waiter) -> bool:
    """Return whether the controller should count a request's arrival."""
    return waiter.traffic.is_demand and not (waiter.traffic.yields or waiter.request.is_retry)
