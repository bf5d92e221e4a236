"""Conversion of the ranking's endpoints to the addresses by which a proxy knows the servers."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address

from trimtab import TrimtabError
from trimtab.integrations.target import parse_endpoint


@lru_cache(maxsize=4096)
def envoy_address(endpoint: str) -> str:
    """Convert an endpoint URL to Envoy's IP:PORT form. Return "" unless it is plain HTTP with an IP address."""
    with suppress(TrimtabError, ValueError):
        parts = parse_endpoint(endpoint)
        ip_address(parts.hostname or "")
        if parts.scheme == "http":
            return parts.netloc if parts.port else f"{parts.netloc}:80"
    return ""
