"""How to reach a server: its addresses, TLS name, `Host`, base path and API key. Envoy and `client` both follow it."""

import re
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from hashlib import sha256
from ipaddress import ip_address
from typing import NamedTuple
from weakref import WeakValueDictionary

from trimtab import TrimtabError
from trimtab.integrations.target import parse_endpoint

DEFAULT_PORTS = {"http": 80, "https": 443}
ANY_SERVER = "*"
"""The owner of the key for the servers that have none of their own."""
IP_SUFFIX = "?ip="
"""Narrows an endpoint to one address of its host name."""
BASE_PATH = re.compile(r"(/[\w.~%:@+=-]+)*", re.ASCII)
_BEFORE_API = re.compile(r"(.*)/v1(/.*)?", re.IGNORECASE)

TLS_CONNECT_SECONDS = 6.0
"""Time to connect to an HTTPS server, whose handshake waits for its event loop. More notices a dead one later."""


class ServerUrl(NamedTuple):
    """The parts of an endpoint. `ip` is empty if its host name needs a lookup."""

    scheme: str
    host: str
    port: int
    base_path: str
    ip: str = ""

    def __str__(self) -> str:
        suffix = "/v1" if _BEFORE_API.fullmatch(self.base_path) else ""  # so that it parses to itself
        return f"{self.scheme}://{join_address(self.host, self.port)}{self.base_path}{suffix}"


@dataclass(slots=True)
class Credentials:
    """The servers' current API keys by owner, and the PEM text of the trusted CAs."""

    keys: Mapping[str, str] = field(default_factory=dict, repr=False)
    trusted_cas: str = ""


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Upstream:
    """The way to one server. A plain one has only an address.

    Attributes:
        address: the IP:PORT by which Envoy knows it; a placeholder if there are `real_addresses`.
        real_addresses: those to try in turn.
        authority: the `Host` for the gateway's own calls; by default, the address.
        rewrites_host: whether clients' requests get that `Host` too.
        keeps_page_host: whether a request whose `Origin` matches its `Host` keeps that, as web apps compare the two.
        server_name: the name that its certificate must have; empty without TLS.
        key_owners: the names under which its API key may be listed, the most specific first.
    """

    address: str = ""
    real_addresses: tuple[str, ...] = ()
    url: str = ""
    authority: str = ""
    rewrites_host: bool = False
    keeps_page_host: bool = False
    server_name: str = ""
    base_path: str = ""
    key_owners: tuple[str, ...] = ()
    credentials: Credentials = field(default_factory=Credentials, compare=False, repr=False)

    @property
    def name(self) -> str:
        """Its IP:PORT, or its URL if the address is a placeholder."""
        return self.url if self.real_addresses else self.address

    @property
    def api_key(self) -> str:
        """Its own key; empty if it has none."""
        return next(filter(None, map(self.credentials.keys.get, self.key_owners)), "")


@dataclass(slots=True)
class Upstreams:
    """The upstreams of all services, each of which has its own address in Envoy.

    Attributes:
        is_enabled: whether Envoy has the configuration for more than plain addresses.
        host_header: whose `Host` a server gets: `client`, `server`, or with `auto` its own if it has a name.
        server_name: the default name in the certificates of servers that are given by IP address.
        has_keys: whether servers may have API keys of their own.
    """

    is_enabled: bool = False
    host_header: str = "auto"
    server_name: str = ""
    has_keys: bool = False
    credentials: Credentials = field(default_factory=Credentials)
    _by_address: WeakValueDictionary[str, Upstream] = field(default_factory=WeakValueDictionary)

    def at(self, address: str) -> Upstream:
        """Return the upstream that Envoy knows by an address."""
        return self._by_address.get(address) or Upstream(address)

    def name_of(self, address: str) -> str:
        """Return the name for people of the server that Envoy knows by an address."""
        return self.at(address).name

    def build(self, url: ServerUrl, ips: Sequence[str], policy: str, server_name: str) -> Upstream:
        """Return the upstream of a URL at these IP addresses. Raise `ValueError` if it cannot be used."""
        addresses = tuple(join_address(ip, url.port) for ip in ips)
        tls_name = self._tls_name(url, server_name) if url.scheme == "https" else ""
        if not self.is_enabled:
            return Upstream(addresses[0])
        if not BASE_PATH.fullmatch(url.base_path):
            raise ValueError("its path has characters that must be percent-encoded")
        # Ollama on loopback checks the client's Host as a protection against DNS rebinding.
        is_named = not is_ip_address(url.host) and url.host != "localhost"
        authority = join_address(tls_name or url.host, url.port)
        may_be_virtual_host = bool(tls_name or url.base_path) or url.port == DEFAULT_PORTS["http"]
        upstream = Upstream(
            address=addresses[0],
            url=str(url),
            authority=authority.removesuffix(f":{DEFAULT_PORTS[url.scheme]}"),
            rewrites_host=is_named if self.host_header == "auto" else self.host_header == "server",
            keeps_page_host=is_named and self.host_header == "auto" and not may_be_virtual_host,
            server_name=tls_name,
            base_path=url.base_path,
            key_owners=tuple(filter(None, (str(url), policy, ANY_SERVER))) if self.has_keys else (),
            credentials=self.credentials,
        )
        return self._register(upstream, addresses if tls_name else addresses[:1])

    def _tls_name(self, url: ServerUrl, server_name: str) -> str:
        """Return the name that an HTTPS server's certificate must have. Raise `ValueError` if it cannot be verified."""
        if not self.is_enabled:
            raise ValueError("HTTPS servers need --server-urls")
        if not self.credentials.trusted_cas:
            raise ValueError("this system has no CA certificates; pass --server-ca-file")
        name = (server_name or self.server_name) if is_ip_address(url.host) else url.host
        if not name:
            raise ValueError("HTTPS needs the DNS name in its certificate; set routing.serverName or --server-name")
        return name.removesuffix(".")

    def _register(self, upstream: Upstream, addresses: tuple[str, ...]) -> Upstream:
        """Give an upstream an address that no other has, because Envoy merges endpoints with equal addresses.

        A placeholder is a closed port on loopback, after which Envoy tries the real addresses. HTTPS servers always
        get one, so that a proxy without the TLS configuration cannot send them plain text.
        """
        digest = repr((upstream, addresses)).encode()
        while True:
            digest = sha256(digest).digest()
            placeholder = f"127.{64 + digest[0] % 128}.{digest[1]}.{digest[2]}:1"
            hidden = replace(upstream, address=placeholder, real_addresses=addresses)
            if self._by_address.get(placeholder, hidden) == hidden:
                break
        is_taken = self._by_address.get(upstream.address, upstream) != upstream
        if is_taken or upstream.server_name or upstream.base_path or placeholder in self._by_address:
            upstream = hidden
        return self._by_address.setdefault(upstream.address, upstream)


@lru_cache(maxsize=4096)
def parse_url(endpoint: str) -> ServerUrl | None:
    """Return an endpoint's parts, or None unless it is HTTP or HTTPS."""
    listed, _, ip = endpoint.partition(IP_SUFFIX)
    try:
        parts = parse_endpoint(listed)
        port = parts.port or DEFAULT_PORTS[parts.scheme]
    except TrimtabError, ValueError:
        return None
    host = parts.hostname or ""
    return ServerUrl(parts.scheme, host, port, base_path_of(parts.path), next(filter(is_ip_address, (host, ip)), ""))


def base_path_of(path: str) -> str:
    """Return a URL's path up to its last `/v1`, which requests bring themselves."""
    match = _BEFORE_API.fullmatch(path)
    return (match[1] if match else path).rstrip("/")


def join_address(host: str, port: int) -> str:
    """Return HOST:PORT, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@lru_cache(maxsize=4096)
def is_ip_address(host: str) -> bool:
    """Return whether a host is an IP address and not a name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


@lru_cache(maxsize=2)
def tls_context(trusted_cas: str) -> ssl.SSLContext:
    """Return a client context that accepts the same certificates as Envoy. May raise `ssl.SSLError`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.hostname_checks_common_name = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(cadata=trusted_cas)
    return context
