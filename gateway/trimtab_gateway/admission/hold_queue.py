"""The hold queue, which keeps requests waiting during a cold start until the proxy knows a server."""

from __future__ import annotations

from math import ceil
from typing import Protocol

from trimtab import AsyncBalancer
from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer import State
from trimtab_gateway.grpc.stream import WatchRegistry

WAIT_REQUESTS = 1000
"""Default capacity of the hold queue. A larger queue rejects fewer requests and buffers more."""
WAIT_SECONDS = 600.0
"""Default time for which a request is held. It equals the default timeout of OpenAI's client."""
MAX_WAIT_SECONDS = 3500.0
"""Upper limit of the hold time, because Envoy's message timeout cannot exceed one hour."""
ACK_TIMEOUT_SECONDS = 5.0
"""Wait for proxies to acknowledge new servers. A longer wait lets one stuck proxy delay all held requests."""
DEFAULT_RETRY_AFTER_SECONDS = 10
"""Retry-After for a rejected request while the cold start time is unknown."""
MAX_RETRY_AFTER_SECONDS = 60
"""Upper limit of Retry-After. OpenAI's client ignores larger values."""


class HeldRequest(Protocol):
    """A request that can wait in the hold queue."""

    def dispatch(self) -> None:
        """Route the request, now that a server is available."""

    def reject(self) -> None:
        """Answer the request with 503 and Retry-After."""


class HoldQueue:
    """A bounded FIFO queue of requests that wait for a service to scale up from zero.

    Attributes:
        is_holding: whether new requests must wait, because there is no server or the proxy does not know it yet.
        timeout_seconds: the longest time for which a request is held.
    """

    def __init__(
        self,
        balancer: AsyncBalancer,
        watches: WatchRegistry,
        seconds: float = WAIT_SECONDS,
        requests: int = WAIT_REQUESTS,
        *,
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._clock = clock
        self._balancer = balancer
        self._watches = watches
        self._max_requests = requests
        self._deadlines: dict[HeldRequest, float] = {}
        self._holding_since = self._servers_ready_at = 0.0
        self._inherited = False
        self.is_holding = False
        self.timeout_seconds = seconds

    def __len__(self) -> int:
        return len(self._deadlines)

    def must_wait(self) -> bool:
        """Return whether a new request must be held."""
        return self.is_holding or self._balancer.asleep

    def hold(self, request: HeldRequest) -> bool:
        """Queue a request and ask for a scale-up. Return False if the queue is full or holding is disabled."""
        now = self._clock.monotonic()
        self.is_holding = True
        self._holding_since = self._holding_since or now
        self._balancer.ask_for_servers()
        if len(self._deadlines) >= self._max_requests or not self.timeout_seconds:
            return False
        self._deadlines[request] = now + self.timeout_seconds
        return True

    def adopt_proxy_held_requests(self) -> None:
        """Keep asking for a scale-up, because the proxy may still hold requests from a picker that died."""
        self.is_holding = self._inherited = True

    def remove(self, request: HeldRequest) -> None:
        """Remove a request from the queue without answering it."""
        self._deadlines.pop(request, None)

    def poll(self) -> None:
        """Dispatch all held requests once the proxies know a server, and reject those past their deadline.

        While there is no server, repeat the scale-up request. Call this several times a second.
        """
        self.is_holding = self.is_holding or self._balancer.asleep
        if not self.is_holding:
            return
        now = self._clock.monotonic()
        status = self._balancer.status()
        if status.asleep or status.state is State.NONE:
            self._servers_ready_at = 0.0
            if self._deadlines or self._inherited:
                self._balancer.ask_for_servers()
        else:
            self._servers_ready_at = self._servers_ready_at or now
            if self._watches.all_acknowledged() or now - self._servers_ready_at > ACK_TIMEOUT_SECONDS:
                self.is_holding = self._inherited = False
                self._servers_ready_at = self._holding_since = 0.0
                held = self._deadlines
                self._deadlines = {}
                for request in held:
                    request.dispatch()
        for request, deadline in list(self._deadlines.items()):
            if now < deadline:
                break
            del self._deadlines[request]
            request.reject()

    def refuse_all(self) -> None:
        """Answer every waiting request with 503, so that its client retries at another picker."""
        for request in list(self._deadlines):
            self.remove(request)
            request.reject()

    def retry_after(self) -> int:
        """Estimate the seconds until the cold start ends, for a Retry-After header."""
        cold_start_seconds = self._balancer.status().wake_seconds
        if cold_start_seconds is None:
            return DEFAULT_RETRY_AFTER_SECONDS
        elapsed_seconds = self._clock.monotonic() - self._holding_since
        remaining_seconds = ceil(cold_start_seconds - elapsed_seconds)
        return min(max(remaining_seconds, 1), MAX_RETRY_AFTER_SECONDS)
