"""Parses the servers' URLs and the listening address as people type them. This module is pure."""

import re
import unicodedata
from dataclasses import dataclass
from ipaddress import ip_address
from urllib.parse import urlsplit

from trimtab_gateway.pool.upstream import BASE_PATH, DEFAULT_PORTS, ServerUrl, base_path_of, is_ip_address, join_address

LOOPBACK = "127.0.0.1"
MAX_SERVERS = 1000
"""Each server is probed every second, which takes too much of the picker's time beyond this number."""
MAX_URL_CHARACTERS = 300
_LOCAL_HOSTS = {"": LOOPBACK, "localhost": LOOPBACK, "0.0.0.0": LOOPBACK, "::": "::1"}  # noqa: S104 - as servers print it
_SEPARATORS = re.compile(r"[\s,;、]+")
_HOST_NAME = re.compile(r"[a-z0-9_][a-z0-9_.-]*")


@dataclass(frozen=True, slots=True)
class Address:
    """A host name or IP address, and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return join_address(self.host, self.port)

    @property
    def url(self) -> str:
        """The URL at which a client on this machine reaches the address."""
        return f"http://{Address(_LOCAL_HOSTS.get(self.host, self.host), self.port)}"


def split_urls(text: str) -> list[str]:
    """Return the entries of a list that is separated by whitespace, commas or semicolons, without any quotes."""
    entries = (entry.strip("\"'") for entry in _SEPARATORS.split(unicodedata.normalize("NFKC", text)))
    return [entry for entry in entries if entry]


def parse_server_url(text: str, own_url: str = "") -> str:
    """Return a server's URL as `SCHEME://HOST:PORT/BASE_PATH`, which is the same for all its spellings.

    Args:
        own_url: the gateway's URL.

    Raises:
        ValueError: the gateway cannot use it. The message says why.
    """
    url = _parse_url(text)
    if not url.port:
        raise ValueError("the port must be between 1 and 65535")
    local = url._replace(host=_LOCAL_HOSTS.get(url.host, url.host))
    if join_address(local.host, local.port) == own_url.partition("://")[2]:
        raise ValueError("that is the gateway's own address; give the gateway another one with --listen")
    is_certified_name = url.scheme == "https" and url.host == "localhost"
    return str(url if is_certified_name else local)


def is_plain_address(text: str) -> bool:
    """Return whether a server's URL is valid, and says no more than an IP address and a port."""
    try:
        url = _parse_url(parse_server_url(text))
    except ValueError:
        return False
    return url.scheme == "http" and is_ip_address(url.host) and not url.base_path


def parse_listen_address(text: str, default_port: int) -> Address:
    """Return the address to listen on, which is on loopback unless a host is given. May raise `ValueError`."""
    url = _parse_url(unicodedata.normalize("NFKC", text).strip(), default_port)
    if url.scheme != "http" or url.base_path:
        raise ValueError("expected HOST:PORT, without https:// or a path")
    return Address(LOOPBACK if url.host in ("", "localhost") else url.host, url.port)


def without_credentials(text: str) -> str:
    """Return a URL for a message: shortened, and without a password, query or fragment."""
    return re.sub(r"[^/]*@|[?#].*", "", text[:MAX_URL_CHARACTERS])


def _parse_url(text: str, default_port: int | None = None) -> ServerUrl:
    """Return the parts of a URL, in which all but the host or the port may be missing."""
    if len(text) > MAX_URL_CHARACTERS:
        raise ValueError(f"it is longer than {MAX_URL_CHARACTERS} characters")
    if text.isdecimal():
        text = f":{text}"
    expected = "expected http://HOST:PORT or HOST:PORT, such as 10.0.0.7:8000 or [::1]:8000"
    try:
        parts = urlsplit(text if "://" in text else f"http://{text}")
        port = parts.port
    except ValueError:
        raise ValueError(expected) from None
    if parts.scheme not in DEFAULT_PORTS:
        raise ValueError(f"{parts.scheme}:// is not supported; expected http:// or https://")
    if "@" in parts.netloc:
        raise ValueError("a URL cannot hold credentials; put the API key in --server-keys-file")
    host = _normalize_host(parts.hostname or "")
    if host is None or (port is None and (not host or parts.netloc.endswith(":"))):
        raise ValueError(expected)
    if parts.query or parts.fragment:
        raise ValueError("leave out the query and the fragment; an API key belongs in --server-keys-file")
    base_path = base_path_of(parts.path)
    if not BASE_PATH.fullmatch(base_path):
        raise ValueError("invalid base path; expected one such as /openai, with special characters percent-encoded")
    if port is None:
        port = default_port or DEFAULT_PORTS[parts.scheme]
    return ServerUrl(parts.scheme, host, port, base_path)


def _normalize_host(host: str) -> str | None:
    """Return the usual spelling of an IP address or host name, or None if it is neither."""
    try:
        return str(ip_address(host))
    except ValueError:
        is_name = _HOST_NAME.fullmatch(host) and not host.replace(".", "").isdecimal()
        return host if is_name or not host else None
