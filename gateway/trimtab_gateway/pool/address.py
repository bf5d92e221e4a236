"""Conversion of the ranking's endpoints to the IP addresses by which a proxy knows the servers. This module is pure."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address

from trimtab import TrimtabError
from trimtab.integrations.target import parse_endpoint


class AddressBook:
    """The IP:PORT addresses of one service's endpoints.

    Attributes:
        host_names: the endpoints' hosts that need a DNS lookup.
        unusable: the endpoints without an address, each with the reason.
    """

    def __init__(self) -> None:
        self._endpoints: tuple[str, ...] = ()
        self._addresses: dict[str, str] = {}
        self._ips: dict[str, str] = {}
        self._lookup_errors: dict[str, str] = {}
        self.host_names: frozenset[str] = frozenset()
        self.unusable: dict[str, str] = {}

    def address(self, endpoint: str) -> str:
        """Return an endpoint's IP:PORT, or "" if it has none."""
        return self._addresses.get(endpoint, "")

    def unresolved(self) -> frozenset[str]:
        """Return the host names that have never been looked up."""
        return self.host_names - self._ips.keys() - self._lookup_errors.keys()

    def is_resolving(self, endpoint: str) -> bool:
        """Return whether the first lookup of an endpoint's host name has yet to end."""
        target = host_and_port(endpoint)
        return target is not None and endpoint in self.unusable and target[0] not in self._lookup_errors

    def set_endpoints(self, endpoints: Iterable[str]) -> None:
        """Replace the endpoints, and forget the host names that are no longer among them."""
        self._endpoints = tuple(endpoints)
        targets = filter(None, map(host_and_port, self._endpoints))
        self.host_names = frozenset(host for host, _ in targets if not _is_ip_address(host))
        self._ips = {host: ip for host, ip in self._ips.items() if host in self.host_names}
        self._lookup_errors = {host: text for host, text in self._lookup_errors.items() if host in self.host_names}
        self._rebuild()

    def record_lookup(self, host: str, ips: Iterable[str]) -> None:
        """Choose one of a host name's addresses: the current one if it remains, and otherwise IPv4 first."""
        candidates = sorted(ips, key=lambda ip: (ip != self._ips.get(host), ":" in ip, ip))
        self._ips[host] = candidates[0]
        self._lookup_errors.pop(host, None)
        self._rebuild()

    def record_lookup_error(self, host: str, error: str) -> None:
        """Note a failed lookup. The host keeps its last address, so that a DNS outage causes no other."""
        self._lookup_errors[host] = error
        self._rebuild()

    def _rebuild(self) -> None:
        """Derive each endpoint's address, or the reason why it has none."""
        self._addresses = {}
        self.unusable = {}
        for endpoint in self._endpoints:
            target = host_and_port(endpoint)
            if target is None:
                self.unusable[endpoint] = "the gateway needs http://HOST:PORT or HOST:PORT, without TLS"
                continue
            host, port = target
            ip = self._ips.get(host) if host in self.host_names else host
            if ip is None:
                self.unusable[endpoint] = f"cannot resolve {host}: {self._lookup_errors.get(host, 'no answer yet')}"
            else:
                self._addresses[endpoint] = f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"


@lru_cache(maxsize=4096)
def host_and_port(endpoint: str) -> tuple[str, int] | None:
    """Return an endpoint's host and port, or None unless it is plain HTTP."""
    with suppress(TrimtabError, ValueError):
        parts = parse_endpoint(endpoint)
        if parts.scheme == "http" and parts.hostname:
            return parts.hostname, parts.port or 80
    return None


@lru_cache(maxsize=4096)
def _is_ip_address(host: str) -> bool:
    """Return whether a host is an IP address and not a name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
