"""One request's passage through admission, from its arrival until it gives up its permit."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from math import inf
from typing import Protocol

from trimtab.balancer.prompt import Prompt
from trimtab_gateway.admission.counters import Refusal
from trimtab_gateway.admission.interference import Progress
from trimtab_gateway.admission.permits import HIDDEN_SUFFIX, Permit
from trimtab_gateway.admission.tenants import REQUEST_BYTES, Tenant
from trimtab_gateway.admission.timing import Need
from trimtab_gateway.pool.pool import Engine, Tier
from trimtab_gateway.request.headers import Request


class YieldReason(StrEnum):
    """The reasons why a request may use only spare capacity."""

    LOW_PRIORITY = "low_priority"
    FLOOD = "flood"


BURST = "burst"
"""Reported beside the `YieldReason`s, for a request that has to wait only for decode capacity."""


class Gate(StrEnum):
    """The filters in `gates/`, as what a request is waiting for."""

    PREFILL_TIME = "prefill_time"
    BATCH_SLOTS = "batch_slots"
    WORKING_SET = "working_set"


class HeldRequest(Protocol):
    """The proxy's side of a request that can wait in the hold queue."""

    def on_cold_start_over(self) -> None:
        """Continue, now that the service has a server."""

    def on_admitted(self, endpoint: str) -> None:
        """Route the request to this endpoint, or to any if it is empty."""

    def on_refused(self, reason: Refusal, retry_after_seconds: int) -> None:
        """Answer the request with an error."""


@dataclass(slots=True, eq=False)
class Waiter:
    """A request's state in admission. Times are monotonic.

    Attributes:
        is_counted: whether the policy had admission control when the request arrived.
        is_decided: whether it has been admitted or refused, or has left.
        had_cold_start: whether it has waited for a cold start, and so keeps that longer deadline.
        exceeds_slo: whether it is expected to miss the SLO even without waiting.
        server: the engine that it waits for or was sent to.
        server_tier: the tier that this server had when it was chosen.
        declined: the servers with room to which it would not move.
        uncached_bytes: the part of its prompt that its server has to process.
        reserved_work: what it adds to that server's work until it is sent.
        slot: its slot of the concurrency limit.
        permit: its share of the server's window.
        tenant: the tenant for which it counts; None for a request of low priority, which takes no share.
        tenant_bytes: the uncached text that was added to that tenant's work.
        is_low_priority: whether it is an LLM request with a negative priority.
        is_burst: whether it must wait for decode capacity, because its tenant exceeds that without being a flood.
        is_running_session: whether it is a later turn while the caches are guarded, so that it should not be refused.
        cache_share: the share of a cache into which its prompt and the working set must fit; None if any will do.
        cache_wait_ends_at: the time from which any will do.
        gate: the last gate that has held it.
        gated_until: the time at which it tries the gates again.
        progress: the last known state of its response; None if that is not timed.
        batch_size: the requests on its engine once it was sent. Later ones may still be queued while it is decoded.
    """

    held: HeldRequest
    request: Request
    arrived_at: float
    is_counted: bool
    is_decided: bool = False
    had_cold_start: bool = False
    need: Need = Need.NOTHING
    prompt: Prompt | None = None
    deadline: float = inf
    rank: float = 0.0
    exceeds_slo: bool = False
    server: Engine | None = None
    server_tier: Tier = Tier.NORMAL
    declined: frozenset[Engine] = frozenset()
    uncached_bytes: int = 0
    reserved_work: int = 0
    slot: Permit | None = None
    permit: Permit | None = None
    tenant: Tenant | None = None
    tenant_bytes: int = 0
    is_low_priority: bool = False
    yield_reason: YieldReason | None = None
    is_burst: bool = False
    is_running_session: bool = False
    cache_share: float | None = None
    cache_wait_ends_at: float = inf
    gate: Gate | None = None
    gated_until: float = -inf
    progress: Progress | None = None
    batch_size: float = 0.0

    @property
    def is_gated(self) -> bool:
        """Whether it may go only to an engine with spare capacity."""
        return self.yield_reason is not None or self.cache_share is not None or self.is_burst

    @property
    def backlog_bytes(self) -> int:
        """What it adds to its tenant's backlog while it waits. A gated request waits although there is room."""
        return 0 if self.is_gated or self.need is Need.SLOT else max(self.tenant_bytes, REQUEST_BYTES)

    def resource_at(self, server: Engine) -> str:
        """Return the resource from which the request needs a permit to be sent to a server."""
        return server.name + HIDDEN_SUFFIX if self.need is Need.HIDDEN_PREFILL else server.name
