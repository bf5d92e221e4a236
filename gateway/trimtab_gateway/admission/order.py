"""Which waiting request is next: by priority, and then from the tenant with the least work in flight.

This module is pure.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heappush

from trimtab_gateway.admission.tenants import Tenant
from trimtab_gateway.admission.waiter import Waiter

OVERTAKING_SECONDS = 30.0
"""Without an SLO, a cached prompt overtakes those that arrived up to this much earlier, before it is evicted."""


def in_fair_order(waiters: Iterable[Waiter], now: float, *, is_shedding: bool) -> Iterator[Waiter]:
    """Yield the requests, best first. One that the caller sends counts against its tenant's next one."""
    flows: dict[tuple[int, Tenant], list[Waiter]] = defaultdict(list)
    for waiter in sorted(waiters, key=lambda each: _rank(each, now, is_shedding=is_shedding)):
        flows[waiter.priority, waiter.tenant].append(waiter)
    heap = [
        (-priority, tenant.work_in_flight, number, iter(flow))
        for number, ((priority, tenant), flow) in enumerate(flows.items())
    ]
    heapify(heap)
    while heap:
        level, _, number, remaining = heappop(heap)
        if head := next(remaining, None):
            yield head
            heappush(heap, (level, head.tenant.work_in_flight, number, remaining))


def _rank(waiter: Waiter, now: float, *, is_shedding: bool) -> tuple[bool, bool, float]:
    """Return the sort key within a tenant: running sessions, then the requests that can still meet the SLO."""
    if not waiter.has_slo:
        return True, True, waiter.arrived_at + OVERTAKING_SECONDS * waiter.uncached_share
    is_late = now >= waiter.deadline or waiter.request.is_retry
    # When some requests must be refused, the short ones serve the most clients.
    return not waiter.session.is_running, is_late, waiter.uncached_bytes if is_shedding else waiter.arrived_at
