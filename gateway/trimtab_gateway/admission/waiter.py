"""One request's passage through admission, from its arrival until it gives up its permit."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Protocol

from trimtab.balancer.prompt import Prompt
from trimtab_gateway.admission.counters import Refusal
from trimtab_gateway.admission.permits import HIDDEN_SUFFIX, Permit
from trimtab_gateway.admission.timing import Need
from trimtab_gateway.pool.pool import Server, Tier
from trimtab_gateway.request.headers import Request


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
        server: the LLM server that it waits for or was sent to.
        server_tier: the tier that this server had when it was chosen.
        declined: the servers with room to which it would not move.
        uncached_bytes: the part of its prompt that its server has to process.
        reserved_work: what it adds to that server's work until it is sent.
        slot: its slot of the concurrency limit.
        permit: its share of the server's window.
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
    server: Server | None = None
    server_tier: Tier = Tier.NORMAL
    declined: frozenset[Server] = frozenset()
    uncached_bytes: int = 0
    reserved_work: int = 0
    slot: Permit | None = None
    permit: Permit | None = None

    def resource_at(self, server: Server) -> str:
        """Return the resource from which the request needs a permit to be sent to a server."""
        return server.endpoint + HIDDEN_SUFFIX if self.need is Need.HIDDEN_PREFILL else server.endpoint
