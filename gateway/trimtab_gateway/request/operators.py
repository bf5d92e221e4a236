"""Who may list and control all jobs of a gateway that has no API keys. This module is pure."""

import re
from collections.abc import Mapping
from enum import StrEnum
from ipaddress import ip_address

PEER_HEADER = "x-trimtab-peer"
"""Envoy sets this to its peer's address, followed by any `ENVOY_FORWARDING_HEADERS` that the peer has sent."""
ENVOY_FORWARDING_HEADERS = ("x-forwarded-for", "x-forwarded-proto")
"""Envoy adds these itself, so behind it they are no evidence of another proxy."""
_FORWARDING_HEADER = re.compile(r"via|.*forwarded.*|.*-(real|client|connecting)-ip|x-envoy-external-address")
_PORT = re.compile(r":[0-9]*$")


class Operators(StrEnum):
    """The values of `--jobs-operators`."""

    LOCAL = "local"
    ALL = "all"
    NONE = "none"

    def includes(self, headers: Mapping[str, str], peer: str) -> bool:
        """Return whether a request is an operator's. `peer` is its connection's IP address, or "" on a Unix socket."""
        return self is Operators.ALL or (self is Operators.LOCAL and _is_direct(headers, peer))


def _is_direct(headers: Mapping[str, str], peer: str) -> bool:
    """Return whether a request comes from this machine, and from neither a proxy nor another site's page."""
    client = headers.get(PEER_HEADER, peer).strip()
    names = {name.lower() for name in headers}
    if PEER_HEADER in names and headers.get("x-forwarded-for", client) == client:
        names.difference_update(ENVOY_FORWARDING_HEADERS)
    if any(map(_FORWARDING_HEADER.fullmatch, names)) or not (_is_loopback(client) and _is_loopback(peer or client)):
        return False
    host = headers.get("host", "").lower()
    hostname = _PORT.sub("", host).strip("[]").removesuffix(".")
    is_same_origin = "origin" not in names or headers["origin"].lower() in (f"http://{host}", f"https://{host}")
    return is_same_origin and (hostname == "localhost" or _is_loopback(hostname))  # any other may be DNS rebinding


def _is_loopback(text: str) -> bool:
    """Return whether a text is a loopback address, also in the form in which a dual-stack socket reports it."""
    try:
        return ip_address(text.removeprefix("::ffff:")).is_loopback
    except ValueError:
        return False
