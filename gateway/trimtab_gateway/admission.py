"""Requests for a service that sleeps: each waits until the proxy knows a server, for a time, and so many of them at most."""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING

from trimtab import AsyncBalancer
from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer import State
from trimtab_gateway.grpc.stream import Followers

if TYPE_CHECKING:
    from trimtab_gateway.envoy.ext_proc import Request

WAIT_SECONDS, WAIT_REQUESTS = 600.0, 1000
"""As long as OpenAI's client waits for an answer."""
LONGEST_SECONDS = 3500.0
"""Envoy cannot be told to wait for more than an hour."""
HEARD_SECONDS = 5.0
"""A proxy that does not say that it knows the servers is waited for no longer."""
RETRY_SECONDS = 10, 60
"""Who is refused is told to come back after so long, if it is not known how long a wake takes; and after so long at most: OpenAI's client heeds no more."""


class Waiting:
    """Those requests, in the order in which they came.

    Attributes:
        closed: nothing may go to a server yet: there is none, or the proxy does not know it.
        seconds: how long one waits at most.
    """

    def __init__(
        self,
        balancer: AsyncBalancer,
        followers: Followers,
        seconds: float = WAIT_SECONDS,
        requests: int = WAIT_REQUESTS,
        *,
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._clock = clock
        self._balancer = balancer
        self._followers = followers
        self._most = requests
        self._until: dict[Request, float] = {}
        self._began_at = self._there_at = 0.0
        self._inherited = False
        self.closed = False
        self.seconds = seconds

    def __len__(self) -> int:
        return len(self._until)

    def enter(self, request: Request) -> bool:
        """Keep one more; False when there are too many."""
        now = self._clock.monotonic()
        self.closed, self._began_at = True, self._began_at or now
        self._balancer.ask_for_servers()
        if len(self._until) >= self._most or not self.seconds:
            return False
        self._until[request] = now + self.seconds
        return True

    def inherit(self) -> None:
        """The proxy may hold requests that waited in a picker that died: a server is asked for until there is one."""
        self.closed = self._inherited = True

    def leave(self, request: Request) -> None:
        """It is over."""
        self._until.pop(request, None)

    def look(self) -> None:
        """To be called often: lets go of all when there are servers, and of those whose time is up."""
        self.closed = self.closed or self._balancer.asleep
        if not self.closed:
            return
        now, status = self._clock.monotonic(), self._balancer.status()
        if status.asleep or status.state is State.NONE:
            self._there_at = 0.0
            if self._until or self._inherited:
                self._balancer.ask_for_servers()
        else:
            self._there_at = self._there_at or now
            if self._followers.know() or now - self._there_at > HEARD_SECONDS:
                self.closed = self._inherited = False
                self._there_at = self._began_at = 0.0
                waited, self._until = self._until, {}
                for request in waited:
                    request.go_on()
        for request, until in list(self._until.items()):
            if now < until:
                break
            del self._until[request]
            request.refuse()

    def refuse_all(self) -> None:
        """Answer every waiting request with 503, so that its client retries at another picker."""
        for request in list(self._until):
            self.leave(request)
            request.refuse()

    def retry_after(self) -> int:
        """In how many seconds there should be a server."""
        usual, most = RETRY_SECONDS
        takes = self._balancer.status().wake_seconds
        left = usual if takes is None else ceil(takes - (self._clock.monotonic() - self._began_at))
        return min(max(left, 1), most)
