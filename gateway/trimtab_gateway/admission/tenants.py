"""What each tenant asks of a service, and what it gets. This module is pure.

Each gateway judges by its own requests, because shares, unlike counts, are about the same at all of them.
"""

from collections import OrderedDict
from dataclasses import dataclass, field
from functools import partial

from trimtab_gateway.runtime.averages import DecayingRatio

ACTIVE_SECONDS = 10.0
"""The time constant of a tenant's demand, and how long it counts after its last request."""
WORK_PER_REQUEST_BYTES = 4096
"""A request's work besides its uncached prompt, as prompt text. More judges tenants by their requests alone."""
FLOOD_FACTOR = 1.3
"""A tenant floods with this multiple of an even share of the demand. Equal tenants differ by less by chance."""
MIN_OTHERS_SHARE = 0.05
"""The part of the admitted work that others must have. A health check is not worth keeping capacity free."""
MAX_TENANTS = 10_000
"""Bounds the memory. A tenant that is forgotten starts again without any work."""


@dataclass(slots=True, eq=False)
class Tenant:
    """One tenant at one gateway. Work is in bytes of prompt text.

    Attributes:
        demand: the work of its recent requests, whether or not they were admitted.
        admitted: that of the admitted ones.
    """

    name: str
    open_requests: int = 0
    work_in_flight: int = 0
    seen_at: float = 0.0
    demand: DecayingRatio = field(default_factory=partial(DecayingRatio, ACTIVE_SECONDS))
    admitted: DecayingRatio = field(default_factory=partial(DecayingRatio, ACTIVE_SECONDS))


class Tenants:
    """The active tenants of one service. Times are monotonic."""

    def __init__(self) -> None:
        self._by_name: OrderedDict[str, Tenant] = OrderedDict()  # least recently seen first
        self._all = Tenant("")
        self._largest = Tenant("")

    def find(self, name: str, now: float) -> Tenant:
        """Return the tenant of a new request, and forget those that are no longer active."""
        tenants = self._by_name
        tenants[name] = tenant = tenants.pop(name, None) or Tenant(name)
        tenant.seen_at = now
        while now - (oldest := next(iter(tenants.values()))).seen_at > ACTIVE_SECONDS or len(tenants) > MAX_TENANTS:
            del tenants[oldest.name]
            if oldest.open_requests and len(tenants) < MAX_TENANTS:
                oldest.seen_at = now
                tenants[oldest.name] = oldest
        return tenant

    def record_demand(self, tenant: Tenant, work: int, now: float) -> None:
        """Count a request that asks for admission."""
        for each in (tenant, self._all):
            each.demand.add(work, 1.0, now)
        self._largest = max(self._largest, tenant, key=lambda each: each.demand.total(now))

    def record_admission(self, tenant: Tenant, work: int, now: float) -> None:
        """Count a request that is being sent."""
        for each in (tenant, self._all):
            each.admitted.add(work, 1.0, now)
            each.work_in_flight += work

    def record_end(self, tenant: Tenant, work: int) -> None:
        """Stop counting a request as in flight."""
        for each in (tenant, self._all):
            each.work_in_flight -= work

    def demand_factor(self, tenant: Tenant, now: float) -> float:
        """Return a tenant's demand as a multiple of an even share."""
        return len(self._by_name) * tenant.demand.total(now) / (self._all.demand.total(now) or 1.0)

    def is_flooding(self, tenant: Tenant, now: float) -> bool:
        """Return whether a tenant asks for far more than the others, and already has its share."""
        has_share = len(self._by_name) * tenant.work_in_flight >= self._all.work_in_flight
        has_others = tenant.admitted.total(now) <= (1.0 - MIN_OTHERS_SHARE) * self._all.admitted.total(now)
        is_among_largest = FLOOD_FACTOR * tenant.demand.total(now) >= self._largest.demand.total(now)
        return has_share and has_others and is_among_largest and self.demand_factor(tenant, now) > FLOOD_FACTOR
