"""Parses the file of tenants and their API keys. No error quotes the file, because any part of it may be a key."""

from __future__ import annotations

import codecs
import re
from collections.abc import Collection

from trimtab_gateway.request.headers import MAX_TENANT_CHARACTERS

UNGUESSABLE_CHARACTERS = 20
"""A key of this length is hard to guess even if it was cut short, and is no word from a heading."""
_COMMENT = re.compile(r"(^|\s)#.*")
_PADDING = " ,;"
_ENTRY = re.compile(
    r"""(["']?)(?P<tenant>\w[\w.@/+-]*)\1 (?:\ ?[,;:=|]\ ?|\ ) (["']?)(?P<key>(?:(?![,;"'])[!-~])+)\3""",
    re.VERBOSE | re.ASCII,
)
_HEADING = re.compile(r"\W*[a-z_]+[ ,;:=|\"']+((api|access|secret)[ _-]?)?(key|token)s?\W*", re.IGNORECASE)


def parse_keys(data: bytes, keys_in_use: Collection[str] = ()) -> dict[str, str]:
    """Return the tenant of each key. Raise `ValueError` if a line is invalid, or the file may be incomplete."""
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = data.decode("utf-16" if is_utf16 else "utf-8", errors="replace").replace("\ufeff", "")
    tenants: dict[str, str] = {}
    for number, line in enumerate(text.splitlines(keepends=True), start=1):
        entry = " ".join(_COMMENT.sub("", line).split()).strip(_PADDING)
        if not entry or _HEADING.fullmatch(entry):
            continue
        try:
            tenant, key = _parse_entry(entry)
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from error
        if line.endswith(key) and _may_be_truncated(key, {*keys_in_use, *tenants}):
            raise ValueError(f"line {number}: the key may be truncated; if it is complete, end the line with a newline")
        if tenants.setdefault(key, tenant) != tenant:
            raise ValueError(f"line {number}: another tenant has the same key")
    if not tenants:
        raise ValueError("it has no keys; expected lines of the form `TENANT KEY`")
    return tenants


def _parse_entry(entry: str) -> tuple[str, str]:
    """Return the tenant and the key of a line without comments or padding."""
    match = _ENTRY.fullmatch(entry)
    if match is None or len(match["tenant"]) > MAX_TENANT_CHARACTERS:
        raise ValueError("expected `TENANT KEY`: two fields of ASCII text, such as team-a sk-3f9c, or a # comment")
    tenant, key = match.group("tenant", "key")
    if len(key) < UNGUESSABLE_CHARACTERS:
        if tenant.startswith("sk-"):
            raise ValueError("expected the tenant first, and then its key")
        if key.isalpha() or not any(map(str.isalpha, key)):
            raise ValueError("expected `TENANT KEY`, and a word or number is too weak; try `openssl rand -hex 24`")
    return tenant, key


def _may_be_truncated(key: str, other_keys: set[str]) -> bool:
    """Return whether a key at the very end of the file is the start of another, or would be the easiest to guess."""
    if key in other_keys:
        return False
    is_weakest = len(key) < min([UNGUESSABLE_CHARACTERS, *map(len, other_keys)])
    return is_weakest or any(other.startswith(key) for other in other_keys)
