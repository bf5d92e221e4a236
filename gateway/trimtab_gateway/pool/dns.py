"""Follows the addresses of the servers' host names."""

import asyncio
import socket
from collections.abc import Callable, Iterable, Sequence
from math import inf

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_gateway.pool.upstream import IP_SUFFIX, parse_url

REFRESH_SECONDS = 10.0
"""Interval of lookups. A shorter one finds an added address sooner, and loads the DNS server more."""
RETRY_SECONDS = 1.0
"""The same for the name of a server that is down, which may have moved."""
LOOKUP_SECONDS = 2.0
"""Timeout of a lookup."""


class Resolver:
    """The IP addresses of some endpoints' host names.

    Attributes:
        errors: why each name's last lookup failed. It keeps its addresses, so that a DNS outage causes no other.
    """

    def __init__(self, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self._resolved_at: dict[str, float] = {}
        self._ips: dict[str, list[str]] = {}
        self.errors: dict[str, str] = {}

    def set_endpoints(self, endpoints: Iterable[str]) -> None:
        """Follow the host names of these endpoints, and forget all others."""
        hosts = {url.host for url in map(parse_url, endpoints) if url and not url.ip}
        self._resolved_at = {host: self._resolved_at.get(host, -inf) for host in hosts}
        self._ips = {host: ips for host, ips in self._ips.items() if host in hosts}
        self.errors = {host: error for host, error in self.errors.items() if host in hosts}

    def ips_of(self, host: str) -> Sequence[str]:
        """Return a name's addresses, IPv4 first."""
        return self._ips.get(host, ())

    def unresolved(self) -> set[str]:
        """Return the host names whose first lookup has yet to end."""
        return self._resolved_at.keys() - self._ips.keys() - self.errors.keys()

    def is_resolving(self, endpoint: str) -> bool:
        """Return whether the first lookup of an endpoint's host name has yet to end."""
        url = parse_url(endpoint)
        return url is not None and self._resolved_at.get(url.host) == -inf

    def expand(self, endpoint: str) -> list[str]:
        """Return an endpoint for each server behind this one.

        Only one address family counts, as a dual-stack server is in both. An HTTPS name stands for one ingress.
        """
        url = parse_url(endpoint)
        ips = self.ips_of(url.host) if url and url.scheme == "http" and not url.ip else ()
        ips = [ip for ip in ips if ":" not in ip] or ips
        return [f"{endpoint}{IP_SUFFIX}{ip}" for ip in ips] if len(ips) > 1 else [endpoint]

    def due_times(self, down: Iterable[str]) -> dict[str, float]:
        """Return when to look up each name, given the endpoints that are down."""
        suspects = {url.host for url in map(parse_url, down) if url}
        return {
            host: resolved_at + (RETRY_SECONDS if host in suspects else REFRESH_SECONDS)
            for host, resolved_at in self._resolved_at.items()
        }

    async def resolve_due(self, down: Iterable[str], on_change: Callable[[], None]) -> None:
        """Look up the names that are due. Changes are reported in batches, and never wait for a slow lookup."""
        now = self._clock.monotonic()
        async with asyncio.TaskGroup() as tasks:
            pending = {tasks.create_task(self._resolve(host)) for host, at in self.due_times(down).items() if at <= now}
            while pending:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                if any(task.result() for task in done):
                    on_change()

    def record_lookup(self, host: str, ips: Iterable[str]) -> None:
        """Replace a name's addresses."""
        self._ips[host] = sorted(set(ips), key=lambda ip: (":" in ip, ip))
        self.errors.pop(host, None)

    async def _resolve(self, host: str) -> bool:
        """Look up one name, and return whether the result differs from the last."""
        before = (self._ips.get(host), self.errors.get(host))
        try:
            async with asyncio.timeout(LOOKUP_SECONDS):
                entries = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except (OSError, ValueError) as error:
            self.errors[host] = str(error) or f"no answer within {LOOKUP_SECONDS:g} s"
        else:
            self.record_lookup(host, (str(entry[4][0]) for entry in entries))
        if host in self._resolved_at:
            self._resolved_at[host] = self._clock.monotonic()
        return before != (self._ips.get(host), self.errors.get(host))
