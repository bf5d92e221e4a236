"""Parses the servers' URLs and the listening address as people type them. This module is pure."""

from __future__ import annotations

import re
import unicodedata
from dataclasses import dataclass
from ipaddress import ip_address
from urllib.parse import urlsplit

LOOPBACK = "127.0.0.1"
MAX_SERVERS = 1000
"""Each server is probed every second, which takes too much of the picker's time beyond this number."""
MAX_URL_CHARACTERS = 300
_LOCAL_HOSTS = {"": LOOPBACK, "localhost": LOOPBACK, "0.0.0.0": LOOPBACK, "::": "::1"}  # noqa: S104 - as servers print it
_SEPARATORS = re.compile(r"[\s,;、]+")
_HOST_NAME = re.compile(r"[a-z0-9_][a-z0-9_.-]*")
_API_PATH = re.compile(r"/*|/+v1(/.*)?", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Address:
    """A host name or IP address, and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        """The URL at which a client on this machine reaches the address."""
        return f"http://{Address(_LOCAL_HOSTS.get(self.host, self.host), self.port)}"


def split_urls(text: str) -> list[str]:
    """Return the entries of a list that is separated by whitespace, commas or semicolons, without any quotes."""
    entries = (entry.strip("\"'") for entry in _SEPARATORS.split(unicodedata.normalize("NFKC", text)))
    return [entry for entry in entries if entry]


def parse_server_url(text: str, own_url: str = "") -> str:
    """Return a server's URL as `http://HOST:PORT`, which is the same for all its spellings.

    Args:
        own_url: the gateway's URL.

    Raises:
        ValueError: the gateway cannot use it. The message says why.
    """
    address = _parse_address(text, default_port=80)
    if not address.port:
        raise ValueError("the port must be between 1 and 65535")
    if address.url == own_url:
        raise ValueError("that is the gateway's own address; give the gateway another one with --listen")
    return address.url


def parse_listen_address(text: str, default_port: int) -> Address:
    """Return the address to listen on, which is on loopback unless a host is given. May raise `ValueError`."""
    address = _parse_address(unicodedata.normalize("NFKC", text).strip(), default_port)
    return Address(LOOPBACK, address.port) if address.host in ("", "localhost") else address


def without_credentials(text: str) -> str:
    """Return a URL for a message: shortened, and without a password or query."""
    return re.sub(r"[^/]*@", "", text[:MAX_URL_CHARACTERS]).partition("?")[0]


def _parse_address(text: str, default_port: int) -> Address:
    """Return the host and port of a URL, in which all but one of the two may be missing."""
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
    if parts.scheme != "http":
        raise ValueError(f"{parts.scheme}:// is not supported; the gateway speaks plain HTTP")
    if "@" in parts.netloc:
        raise ValueError("a URL cannot hold credentials; clients send their own, and --models-key-file has the API key")
    host = _normalize_host(parts.hostname or "")
    if host is None or (port is None and (not host or parts.netloc.endswith(":"))):
        raise ValueError(expected)
    if not _API_PATH.fullmatch(parts.path) or parts.query or parts.fragment:
        raise ValueError("leave out the path; requests keep their own")
    return Address(host, default_port if port is None else port)


def _normalize_host(host: str) -> str | None:
    """Return the usual spelling of an IP address or host name, or None if it is neither."""
    try:
        return str(ip_address(host))
    except ValueError:
        is_name = _HOST_NAME.fullmatch(host) and not host.replace(".", "").isdecimal()
        return host if is_name or not host else None
