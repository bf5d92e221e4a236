"""Conversion of a service's endpoints to the upstreams by which a proxy knows the servers. This module does no I/O."""

from collections.abc import Iterable

from trimtab_gateway.pool.dns import Resolver
from trimtab_gateway.pool.upstream import Upstream, Upstreams, parse_url

NO_UPSTREAM = Upstream()


class AddressBook:
    """The upstreams of one service's endpoints.

    Attributes:
        resolver: the pool's own, unless the membership source resolves the names, as in `serve`.
        key_owner: the policy under which the servers' API key may be listed; empty in `serve`.
        server_name: the policy's name for the certificates of servers that are given by IP address.
        unusable: the endpoints without an address, each with the reason.
    """

    def __init__(self, resolver: Resolver, upstreams: Upstreams) -> None:
        self.resolver = resolver
        self._upstreams = upstreams
        self._by_endpoint: dict[str, Upstream] = {}
        self.key_owner = ""
        self.server_name = ""
        self.unusable: dict[str, str] = {}

    def upstream(self, endpoint: str) -> Upstream:
        """Return an endpoint's upstream, whose address is empty if it is unusable."""
        return self._by_endpoint.get(endpoint, NO_UPSTREAM)

    def address(self, endpoint: str) -> str:
        """Return the IP:PORT by which the proxy knows an endpoint, or "" if it has none."""
        return self.upstream(endpoint).address

    def set_endpoints(self, endpoints: Iterable[str]) -> None:
        """Derive each endpoint's upstream, or the reason why it has none."""
        by_endpoint = {}
        self.unusable = {}
        for endpoint in endpoints:
            try:
                by_endpoint[endpoint] = self.build(endpoint)
            except ValueError as error:
                self.unusable[endpoint] = str(error)
        self._by_endpoint = by_endpoint

    def build(self, endpoint: str) -> Upstream:
        """Return an endpoint's upstream, or raise `ValueError`."""
        url = parse_url(endpoint)
        if url is None:
            raise ValueError("the gateway needs an http:// or https:// URL, or HOST:PORT")
        ips = [url.ip] if url.ip else self.resolver.ips_of(url.host)
        if not ips:
            raise ValueError(f"cannot resolve {url.host}: {self.resolver.errors.get(url.host, 'no answer yet')}")
        return self._upstreams.build(url, ips, self.key_owner, self.server_name)


def host_and_port(endpoint: str) -> tuple[str, int] | None:
    """Return an endpoint's host and port, or None unless it is HTTP or HTTPS."""
    url = parse_url(endpoint)
    return None if url is None else (url.host, url.port)
