"""Decides whether a URL is one that the operator has allowed for webhooks. This module is pure."""

import re
from collections.abc import Iterable
from urllib.parse import unquote

from yarl import URL

MAX_URL_CHARACTERS = 2000
_AMBIGUOUS_PATH = re.compile(r"(^|/)\.\.?([/;]|$)|\\|%|[\x00-\x1f]")
"""Receivers differ in how they resolve dot segments, backslashes and double encoding."""


def parse_url(text: str) -> URL:
    """Parse an HTTP URL. Raise `ValueError` if it is invalid, or its receiver could read it as another."""
    url = URL(text.strip()) if len(text) <= MAX_URL_CHARACTERS and text.isprintable() else URL()
    if url.scheme not in ("http", "https") or not url.host or not url.port:
        raise ValueError("expected a URL such as https://example.com/hooks")
    if "@" in url.raw_authority:
        raise ValueError("a webhook has no user or password; verify its signature instead")
    if _AMBIGUOUS_PATH.search(unquote(url.raw_path)):
        raise ValueError("its path is ambiguous")
    return url


def is_allowed(url: URL, allowed_urls: Iterable[str]) -> bool:
    """Return whether a URL is at or below one of the allowed ones."""
    for allowed in map(parse_url, allowed_urls):
        has_same_origin = (url.scheme, url.raw_host, url.port) == (allowed.scheme, allowed.raw_host, allowed.port)
        if has_same_origin and f"{url.raw_path}/".startswith(f"{allowed.raw_path.rstrip('/')}/"):
            return True
    return False
