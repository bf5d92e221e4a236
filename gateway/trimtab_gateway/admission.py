"""Requests for a service that sleeps: each waits until the proxy knows a server, for a time, and so many of them at most."""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING

from trimtab import AsyncBalancer
from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer import State
from trimtab_gateway.grpc.stream import WatchRegistry

if TYPE_CHECKING:
    from trimtab_gateway.envoy.ext_proc import ExtProcStream

WAIT_SECONDS, WAIT_REQUESTS = 600.0, 1000
"""As long as OpenAI's client waits for an answer."""
MAX_WAIT_SECONDS = 3500.0
"""Envoy cannot be told to wait for more than an hour."""
ACK_TIMEOUT_SECONDS = 5.0
"""A proxy that does not say that it knows the servers is waited for no longer."""
RETRY_SECONDS = 10, 60
"""Who is refused is told to come back after so long, if it is not known how long a wake takes; and after so long at most: OpenAI's client heeds no more."""


class HoldQueue:
    """Those requests, in the order in which they came.

    Attributes:
        is_holding: nothing may go to a server yet: there is none, or the proxy does not know it.
        timeout_seconds: how long one waits at most.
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
        self._deadlines: dict[ExtProcStream, float] = {}
        self._holding_since = self._servers_ready_at = 0.0
        self._inherited = False
        self.is_holding = False
        self.timeout_seconds = seconds

    def __len__(self) -> int:
        return len(self._deadlines)

    def hold(self, request: ExtProcStream) -> bool:
        """Keep one more; False when there are too many."""
        now = self._clock.monotonic()
        self.is_holding, self._holding_since = True, self._holding_since or now
        self._balancer.ask_for_servers()
        if len(self._deadlines) >= self._max_requests or not self.timeout_seconds:
            return False
        self._deadlines[request] = now + self.timeout_seconds
        return True

    def adopt_proxy_held_requests(self) -> None:
        """The proxy may hold requests that waited in a picker that died: a server is asked for until there is one."""
        self.is_holding = self._inherited = True

    def remove(self, request: ExtProcStream) -> None:
        """It is over."""
        self._deadlines.pop(request, None)

    def poll(self) -> None:
        """To be called often: lets go of all when there are servers, and of those whose time is up."""
        self.is_holding = self.is_holding or self._balancer.asleep
        if not self.is_holding:
            return
        now, status = self._clock.monotonic(), self._balancer.status()
        if status.asleep or status.state is State.NONE:
            self._servers_ready_at = 0.0
            if self._deadlines or self._inherited:
                self._balancer.ask_for_servers()
        else:
            self._servers_ready_at = self._servers_ready_at or now
            if self._watches.all_acknowledged() or now - self._servers_ready_at > ACK_TIMEOUT_SECONDS:
                self.is_holding = self._inherited = False
                self._servers_ready_at = self._holding_since = 0.0
                held, self._deadlines = self._deadlines, {}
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
        """In how many seconds there should be a server."""
        usual, most = RETRY_SECONDS
        cold_start_seconds = self._balancer.status().wake_seconds
        remaining_seconds = (
            usual
            if cold_start_seconds is None
            else ceil(cold_start_seconds - (self._clock.monotonic() - self._holding_since))
        )
        return min(max(remaining_seconds, 1), most)
