"""One httpx or httpx2 connection pool per endpoint.

The libraries' own pool scans all its connections for each request, and closes idle ones when it exceeds its total
limit. With hundreds of connections to a fleet, nearly every request would open a new one.
"""

from collections.abc import Callable
from typing import Any

from trimtab.balancer.base import BalancerBase


class Pools:
    """A set of HTTP transports, one per endpoint.

    Args:
        http: the httpx or httpx2 module.
        kind: the transport class to instantiate for each endpoint.
        balancer: the source of the current endpoints.
        given: the caller's own transport, which is then used for all endpoints.
    """

    def __init__(self, http: Any, kind: Callable[..., Any], balancer: BalancerBase, given: Any = None) -> None:
        self._balancer = balancer
        self._kind = kind
        self._given = given
        self._pools: dict[str, Any] = {}
        self._grown = False
        if given is None:
            # The client's own `limits=` does not get here. Connections that were idle for 5 s are closed.
            limits = http.Limits(max_connections=None, max_keepalive_connections=None)
            self._options = {"verify": http.create_ssl_context(), "limits": limits}

    def of(self, endpoint: str) -> Any:
        """Return the transport for an endpoint, creating it on first use."""
        if self._given is not None:
            return self._given
        pool = self._pools.get(endpoint)
        if pool is None:
            pool = self._pools.setdefault(endpoint, self._kind(**self._options))
            self._grown = True
        return pool

    def left(self) -> list[Any]:
        """Remove and return the idle transports of endpoints that have left the ranking, for the caller to close.

        The check runs only after a transport has been added.
        """
        if not self._grown:
            return []
        self._grown = False
        status = self._balancer.status()
        gone = set(self._pools).difference(status.endpoints, status.in_flight)
        return [pool for name in gone if (pool := self._pools.pop(name, None)) is not None]

    def all(self) -> list[Any]:
        """Return all transports."""
        return [self._given] if self._given is not None else list(self._pools.values())
