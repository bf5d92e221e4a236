"""Which headers must be equal within a combined call, and which of them the server and the members get."""

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache

from trimtab_gateway.request.hop_by_hop import HOP_BY_HOP_PATTERN

type Header = tuple[str, str]

NOBODYS_ADDRESS = "233.252.0.1"
"""Stands for members with different addresses. It is a multicast address for documentation (RFC 5771), so no list of
allowed clients has it. A missing or invalid address would make a server judge the gateway's own instead.
"""

_TRANSFER = (
    f"{HOP_BY_HOP_PATTERN}|proxy-.*|trailer|expect|priority|content-length"
    "|accept-encoding|content-md5|(content-|repr-)?digest|etag|x-envoy-.*"
)
_GATEWAY = ":method|:path|:scheme|x-trimtab-(key-digest|lease|job|job-id|peer)"
_REQUEST_ID = "(x-)?([a-z]+-)*(request|correlation)-?id|cf-ray|x-amz-cf-id|x-azure-ref|x-(request|queue)-start"
_TRACE = (
    "([a-z]+-)*trace(parent|state)|baggage|b3|x-b3-.*|(x-)?([a-z]+-)*trace(-?id|-context|-bin)?"
    "|x-datadog-.*|x-ot-span-context|newrelic"
)
_CLIENT_ADDRESS = (
    "forwarded|x-(original-)?forwarded-for|(x-)?([a-z]+-)*(real|client|connecting|socket)-?ip|cloudfront-viewer-address"
)
_CLIENT_SOFTWARE = "via|user-agent|x-stainless-.*|sec-ch-ua.*"
_ISSUED = "set-cookie|(?!.*(model|version)).*-(id|session|token)"
_NOT_FORWARDED = re.compile(f"{_TRANSFER}|{_GATEWAY}|x-trimtab-checked-key")
_MAY_DIFFER = re.compile(f"{_TRANSFER}|{_GATEWAY}|{_REQUEST_ID}|{_TRACE}|{_CLIENT_ADDRESS}|{_CLIENT_SOFTWARE}")
_NOT_RETURNED = re.compile(f"{_TRANSFER}|{_REQUEST_ID}|{_TRACE}|{_ISSUED}|x-trimtab-.*")
_NAMES_ADDRESS = re.compile(_CLIENT_ADDRESS)


def select_own(lines: Iterable[str]) -> tuple[str, ...]:
    """Return the `name:value` lines that may change a response, in an order that is the same for all clients."""
    own = [line for line in lines if not _may_differ(name_of(line))]
    own.sort(key=name_of)
    return tuple(own)


def merge_equal(members: Sequence[Sequence[str]]) -> dict[str, str]:
    """Return the headers for the server: those that all members have sent, apart from the ones of a transfer."""
    common = set(members[0]).intersection(*members[1:])
    headers: dict[str, str] = {}
    for line in members[0]:
        name = name_of(line)
        if line in common and not _NOT_FORWARDED.fullmatch(name):
            value = line[len(name) + 1 :]
            separator = "; " if name == "cookie" else ", "
            headers[name] = f"{headers[name]}{separator}{value}" if name in headers else value
    differing = {name_of(line) for line in set().union(*members) - common}
    for name in filter(_NAMES_ADDRESS.fullmatch, differing):
        headers[name] = f"for={NOBODYS_ADDRESS}" if name == "forwarded" else NOBODYS_ADDRESS
    return headers


def select_returned(headers: Iterable[Header]) -> list[Header]:
    """Return the server's response headers that are also true of a member's part of the response."""
    return [(name, value) for name, value in headers if not _NOT_RETURNED.fullmatch(name)]


def name_of(line: str) -> str:
    """Return the name in a `name:value` line."""
    return line[: line.find(":", 1)]  # a pseudo-header begins with a colon


@lru_cache(maxsize=1024)
def _may_differ(name: str) -> bool:
    return _MAY_DIFFER.fullmatch(name) is not None
