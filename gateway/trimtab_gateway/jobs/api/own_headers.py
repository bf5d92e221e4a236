"""Chooses which of a client's own headers a job stores for its server. This module is pure."""

import re
from collections.abc import Container, Iterable
from typing import NamedTuple
from urllib.parse import unquote

from trimtab_gateway.request.hop_by_hop import HOP_BY_HOP_PATTERN

AFFINITY_COOKIE = re.compile(r"\btrimtab-[0-9a-f]+=[0-9a-f]+")
MAX_DROPPED_NAMES = 32
MAX_NAME_CHARACTERS = 64
"""With the number above, keeps the list of dropped names within the first line of a stored result."""
_OF_SUBMISSION = re.compile(
    rf"{HOP_BY_HOP_PATTERN}|accept-encoding|content-length|expect|host|http2-settings|trailer"
    r"|x-forwarded-(for|proto)|x-stainless-.*|idempotency-key|prefer|x-(envoy|trimtab)-.*"
)
"""Headers that describe one transfer, or that are addressed to the gateway."""
_CREDENTIAL_NAME = re.compile(
    r"auth(?!ors?(?![a-z]))|assertion|bearer|cookie|credential|[cx]srf|hmac|jwt|oidc|passphrase|passw|secret|signature"
    r"|(cert|keys?|otp|pass|pwd|session|sig|token)$|(key|token)[-_.0-9]"
)
_CREDENTIAL_VALUE = re.compile(
    r"^(bearer \S+|basic [a-z0-9+/=]{12,}|(sk-|hf_)[\w-]{16,})$|(?<![\w-])eyJ[\w-]+\.[\w-]+\."
    r"|[?&#;][\w-]{0,20}(key|token|secret|passw(or)?d|pwd|credential|signature|hmac|jwt)=|[?&#;]([\w-]{0,20}[-_])?sig="
    r"|://[^/?#@\s]{1,1000}@",
    re.IGNORECASE,
)
"""Finds a credential under an unusual name, or as the user, password or signature of a URL such as the `Referer`."""


class OwnHeaders(NamedTuple):
    """The headers to store, and the names of those that the server will miss."""

    kept: dict[str, str]
    dropped: tuple[str, ...]


def is_text(value: str) -> bool:
    """Return whether a header's value can be stored and sent again."""
    return value.replace("\t", " ").isprintable()


def _has_credential(value: str) -> bool:
    """Return whether a value has a credential, also in a URL that another URL's query holds."""
    return any(_CREDENTIAL_VALUE.search(text) for text in {value, unquote(value)})


def split_own_headers(headers: Iterable[tuple[str, str]], handled: Container[str]) -> OwnHeaders:
    """Keep each header that is text and does not look like a credential. Skip the lower-case names in `handled`."""
    values_by_name: dict[str, list[str]] = {}
    for name, value in headers:
        values_by_name.setdefault(name.lower(), []).append(value)
    kept = {}
    dropped = []
    for name, values in sorted(values_by_name.items()):
        if name in handled or _OF_SUBMISSION.fullmatch(name):
            continue
        if name == "cookie" and not AFFINITY_COOKIE.sub("", "".join(values)).strip("; "):
            continue
        if _CREDENTIAL_NAME.search(name) or any(_has_credential(each) or not is_text(each) for each in values):
            dropped.append(name[:MAX_NAME_CHARACTERS])
        else:
            kept[name] = ", ".join(values)
    return OwnHeaders(kept, tuple(dropped[:MAX_DROPPED_NAMES]))
