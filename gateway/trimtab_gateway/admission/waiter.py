"""One request's passage through admission, from its arrival until it gives up its permit."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Protocol

from trimtab.balancer.prompt import Prompt
from trimtab_gateway.admission.counters import Refusal
from trimtab_gateway.admission.permits import Permit
from trimtab_gateway.admission.timing import Need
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
        uncached_bytes: the part of its prompt that the server which it last chose has to process.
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
    uncached_bytes: int = 0
    permit: Permit | None = None
