"""Finds the tenants that take more than their share of a service. This module does no I/O.

Each gateway judges by its own requests, because shares, unlike counts, are about the same at all of them.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf

from trimtab_gateway.admission.timing import DecayingRatio

ACTIVE_SECONDS = 30.0
"""A tenant counts for this long after its last request. A longer time protects a rare caller, and slows a busy one."""
MIN_WORK_RATIO = 1.5
"""A tenant is above its share only with this many times the work of some other. Equal ones differ by less by chance."""
REQUEST_BYTES = 4096
"""A request's work besides its uncached prompt, as prompt text. More judges tenants by their requests alone."""
MAX_IDLE_TENANTS = 1000
"""The tenants without an open request that are remembered. With more, an even share is tiny in any case."""
MAX_EXPECTED_RETRIES = 10_000
"""Bounds the memory for refused requests that still count."""


@dataclass(slots=True, eq=False, weakref_slot=True)
class Tenant:
    """One tenant at one gateway.

    Attributes:
        name: from `Request.tenant`.
        open_requests: those that wait, are in flight, or were just told to retry.
        work: their uncached bytes, with `REQUEST_BYTES` for each.
        waiting_bytes: the sum of `Waiter.backlog_bytes` of those that wait for a permit.
        recent_bytes: the uncached bytes of its prompts, with exponential decay.
        refusals: the requests that were refused while they yielded.
        floods_until: the monotonic time until which it is known to want more than the servers have room for.
    """

    name: str
    open_requests: int = 0
    work: int = 0
    waiting_bytes: int = 0
    recent_bytes: DecayingRatio = field(default_factory=partial(DecayingRatio, ACTIVE_SECONDS))
    refusals: int = 0
    seen_at: float = -inf
    floods_until: float = -inf


class Tenants:
    """The active tenants of one service."""

    def __init__(self) -> None:
        self._busy: dict[str, Tenant] = {}
        self._idle: OrderedDict[str, Tenant] = OrderedDict()
        self._retries: deque[tuple[float, Tenant, int]] = deque()
        self._work = 0
        self._recent_bytes = DecayingRatio(ACTIVE_SECONDS)
        self._low_priority_bytes = DecayingRatio(ACTIVE_SECONDS)

    def __len__(self) -> int:
        return len(self._busy) + len(self._idle)

    def arrive(self, name: str) -> Tenant:
        """Count a new request. The caller must call `leave` when it ends."""
        tenant = self._busy[name] = self._busy.get(name) or self._idle.pop(name, None) or Tenant(name)
        tenant.open_requests += 1
        self._add_work(tenant, REQUEST_BYTES)
        return tenant

    def add_prompt(self, tenant: Tenant, uncached_bytes: int, now: float) -> None:
        """Count a new request's prompt."""
        self._add_work(tenant, uncached_bytes)
        tenant.recent_bytes.add(uncached_bytes, 1.0, now)
        self._recent_bytes.add(uncached_bytes, 1.0, now)

    def add_low_priority_prompt(self, uncached_bytes: int, now: float) -> None:
        """Count text that belongs to no tenant, so that none is blamed for the delay that it causes."""
        self._low_priority_bytes.add(uncached_bytes, 1.0, now)

    def _add_work(self, tenant: Tenant, uncached_bytes: int) -> None:
        """Change a tenant's open work."""
        tenant.work += uncached_bytes
        self._work += uncached_bytes

    def leave(self, tenant: Tenant, uncached_bytes: int, now: float) -> None:
        """Stop counting a request and its prompt."""
        tenant.open_requests -= 1
        tenant.seen_at = now
        self._add_work(tenant, -REQUEST_BYTES - uncached_bytes)
        if not tenant.open_requests:
            self._idle[tenant.name] = self._busy.pop(tenant.name)
            if len(self._idle) > MAX_IDLE_TENANTS:
                self._idle.popitem(last=False)

    def expect_retry(self, tenant: Tenant, uncached_bytes: int, retry_at: float) -> None:
        """Count a refused request until its retry. Otherwise, a flood that backs off would seem the smaller tenant."""
        tenant.refusals += 1
        if len(self._retries) < MAX_EXPECTED_RETRIES:
            same_tenant = self.arrive(tenant.name)
            self._add_work(same_tenant, uncached_bytes)
            self._retries.append((retry_at, same_tenant, uncached_bytes))

    def flooding(self, now: float) -> list[Tenant]:
        """Return the tenants with open requests that have recently had to yield."""
        return [tenant for tenant in self._busy.values() if now < tenant.floods_until]

    def exceeds_share(self, tenant: Tenant, min_requests: float, now: float, *, gateways: int = 1) -> bool:
        """Return whether a tenant has many requests, and more than its share of the open work or of the recent text.

        A tenant with short responses has little open work, even if it takes most of the prefill time.

        Args:
            gateways: each sees only its part of a rare caller's requests, so it remembers that caller for longer.
        """
        while self._retries and self._retries[0][0] <= now:
            retry_at, refused, uncached_bytes = self._retries.popleft()
            self.leave(refused, uncached_bytes, retry_at)
        while self._idle and now - next(iter(self._idle.values())).seen_at > gateways * ACTIVE_SECONDS:
            self._idle.popitem(last=False)
        if tenant.open_requests <= min_requests or len(self) == 1:
            return False
        if self._dominates(tenant, lambda each: each.work, self._work, now):
            return True
        return self._dominates(tenant, lambda each: each.recent_bytes.total(now), self._recent_bytes.total(now), now)

    def sends_most_text(self, tenant: Tenant, now: float) -> bool:
        """Return whether a tenant has recently sent more uncached text than all others together."""
        return 2 * tenant.recent_bytes.total(now) > self._recent_bytes.total(now) + self._low_priority_bytes.total(now)

    def has_most_work(self, tenant: Tenant) -> bool:
        """Return whether a tenant has more open work than all others together."""
        return 2 * tenant.work > self._work

    def _dominates(self, tenant: Tenant, usage_of: Callable[[Tenant], float], total: float, now: float) -> bool:
        """Return whether a tenant has over an even share of a total, and far more than some other tenant."""
        usage = usage_of(tenant)
        if usage * len(self) <= total:
            return False
        if self._idle or now < tenant.floods_until:
            return True
        return any(MIN_WORK_RATIO * usage_of(other) < usage for other in self._busy.values())
