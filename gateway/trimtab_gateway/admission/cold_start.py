"""The state of a service's cold start: whether requests must wait for a server, and for how much longer."""

from collections.abc import Callable
from math import ceil

from trimtab_gateway.pool.pool import Pool

ACK_TIMEOUT_SECONDS = 5.0
"""Wait for proxies to acknowledge new servers. A longer wait lets one stuck proxy delay all held requests."""
DEFAULT_RETRY_AFTER_SECONDS = 10
"""Retry-After for a rejected request while the cold start time is unknown."""
MAX_RETRY_AFTER_SECONDS = 60
"""Upper limit of Retry-After. OpenAI's client ignores larger values."""


class ColdStart:
    """Tracks a service from scale to zero until requests can be sent to its new servers.

    Args:
        are_servers_usable: returns whether the proxies know the current servers, and their models have been read.
    """

    def __init__(self, pool: Pool, are_servers_usable: Callable[[], bool]) -> None:
        self._pool = pool
        self._are_servers_usable = are_servers_usable
        self._is_holding = self._proxy_may_hold_requests = False
        self._requested_at: float | None = None
        self._servers_ready_at: float | None = None

    @property
    def is_active(self) -> bool:
        """Whether new requests must wait, because there is no server or the proxy does not know it yet."""
        return self._is_holding or self._pool.members.is_asleep

    def request(self, now: float) -> None:
        """Ask for a scale-up on behalf of a request that has just arrived."""
        self._is_holding = True
        if self._requested_at is None:
            self._requested_at = now
        if not self._pool.members.by_endpoint:
            self._pool.state.ask_for_servers()

    def await_proxies(self) -> None:
        """Hold requests until the proxies know the servers of a service that has just been added."""
        self._is_holding = True

    def adopt_proxy_held_requests(self) -> None:
        """Keep asking for a scale-up, because the proxy may still hold requests from a picker that died."""
        self._is_holding = self._proxy_may_hold_requests = True

    def advance(self, now: float, *, has_requests: bool) -> None:
        """End the cold start once servers are usable. While there are none, repeat the scale-up request."""
        self._is_holding = self.is_active
        if not self._is_holding:
            return
        pool = self._pool
        if pool.members.is_asleep or (pool.state.ranking is None and not pool.members.by_endpoint):
            self._servers_ready_at = None
            if has_requests or self._proxy_may_hold_requests:
                pool.state.ask_for_servers()
            return
        if self._servers_ready_at is None:
            self._servers_ready_at = now
        if self._are_servers_usable() or now - self._servers_ready_at > ACK_TIMEOUT_SECONDS:
            self._is_holding = self._proxy_may_hold_requests = False
            self._servers_ready_at = self._requested_at = None

    def retry_after(self, now: float) -> int:
        """Estimate the seconds until the cold start ends, for a Retry-After header."""
        cold_start_seconds = self._pool.state.status().wake_seconds
        if cold_start_seconds is None:
            return DEFAULT_RETRY_AFTER_SECONDS
        elapsed_seconds = 0.0 if self._requested_at is None else now - self._requested_at
        return as_retry_after(cold_start_seconds - elapsed_seconds)


def as_retry_after(seconds: float) -> int:
    """Round a delay to a value that clients accept in a Retry-After header."""
    return min(max(ceil(seconds), 1), MAX_RETRY_AFTER_SECONDS)
