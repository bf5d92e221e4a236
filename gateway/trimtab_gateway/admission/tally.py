"""Counts what happens to a service's requests, each under the service and class that it is demand for.

A job, or a worker's request with a lease, is not counted: the controller already finds it in its queue. This module
is pure.
"""

from __future__ import annotations

from collections.abc import Collection

from trimtab.contract import Admission
from trimtab_gateway.admission.counters import AdmissionCounters, Refusal
from trimtab_gateway.admission.refusal import slo_of
from trimtab_gateway.admission.waiter import Waiter


class Tally:
    """The counters and gauges of one hold queue. Times are monotonic.

    Attributes:
        low_priority_waiting: without jobs, as is `low_priority_in_flight`.
        leased_waiting: the requests with a lease, as is `leased_in_flight`.
    """

    def __init__(self) -> None:
        self.counters = AdmissionCounters()
        self.low_priority_waiting: set[Waiter] = set()
        self.low_priority_in_flight: set[Waiter] = set()
        self.leased_waiting: set[Waiter] = set()
        self.leased_in_flight: set[Waiter] = set()

    def record_arrival(self, waiter: Waiter) -> None:
        """Count a request that is subject to admission control."""
        self.counters.arrived += _is_new_demand(waiter)

    def record_yield(self, waiter: Waiter) -> None:
        """Count a request if it may use only spare capacity."""
        if waiter.yield_reason is not None and not waiter.is_from_queue:
            self.counters.yielded[waiter.yield_reason] += 1

    def record_hold(self, waiter: Waiter) -> None:
        """Note that a request waits."""
        if waiter.request.is_leased:
            self.leased_waiting.add(waiter)
        elif waiter.is_low_priority and not waiter.is_job:
            self.low_priority_waiting.add(waiter)

    def record_admission(self, waiter: Waiter, now: float) -> None:
        """Count a request that is about to be routed."""
        self._end_wait(waiter)
        if waiter.request.is_leased:
            self.leased_in_flight.add(waiter)
        if waiter.is_from_queue or not waiter.is_counted:
            return
        wait_seconds = now - waiter.arrived_at
        self.counters.count_admission(wait_seconds, waiter.uncached_bytes, is_low_priority=waiter.is_low_priority)
        if waiter.is_low_priority:
            self.low_priority_in_flight.add(waiter)

    def record_refusal(self, waiter: Waiter, reason: Refusal, *, was_waiting: bool) -> None:
        """Count a request that leaves without a server."""
        self._end_wait(waiter)
        if waiter.is_from_queue or not (waiter.is_counted or was_waiting or reason is not Refusal.ABANDONED):
            return
        counters = self._counters_for_wait(waiter)
        counters.refused[reason] += 1
        counters.low_priority_refused += waiter.is_low_priority
        if counters is not self.counters:
            counters.arrived += _is_new_demand(waiter)

    def record_response(self, waiter: Waiter, rules: Admission | None, now: float) -> None:
        """Count a request that has missed the SLO only by its wait, which the server's own metrics do not show."""
        slo_seconds = None if rules is None else slo_of(waiter, rules)
        if slo_seconds is not None and waiter.has_slo and waiter.permit is not None and not waiter.is_from_queue:
            is_late = now - waiter.permit.granted_at <= slo_seconds < now - waiter.arrived_at
            self._counters_for_wait(waiter).late += is_late

    def record_end(self, waiter: Waiter) -> None:
        """Stop counting a request as in flight."""
        self.low_priority_in_flight.discard(waiter)
        self.leased_in_flight.discard(waiter)

    def _end_wait(self, waiter: Waiter) -> None:
        """Stop counting a request as waiting."""
        self.low_priority_waiting.discard(waiter)
        self.leased_waiting.discard(waiter)

    def _counters_for_wait(self, waiter: Waiter) -> AdmissionCounters:
        """Return the counters of the service whose servers a request has waited for, so that only that one grows."""
        if waiter.remote_prefill and waiter.room.waits_for_prefill:
            return waiter.remote_prefill.counters
        return self.counters


def count_waiting_for_prefill(waiters: Collection[Waiter]) -> int:
    """Count the requests that are demand, and that only their prefill servers hold back."""
    return sum(each.room.waits_for_prefill and not (each.is_low_priority or each.is_from_queue) for each in waiters)


def _is_new_demand(waiter: Waiter) -> bool:
    """Return whether the controller should count a request's arrival."""
    return not (waiter.is_low_priority or waiter.is_from_queue or waiter.request.is_retry)
