"""Judges a job's response by what the same server answers at the path of its OpenAPI document.

A tunnel that has lost its server answers every path with one page, whereas a model returns HTML only on its own route.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Awaitable, Callable

from trimtab.balancer.prompt import carries_prompt
from trimtab_gateway.pool.apps import is_html

TUNNEL_ERROR = "a tunnel or proxy answered with its own page"
MAX_PAGE_BYTES = 1 << 20
"""A larger response is no error page. More covers pages with large images, and costs time for large results."""
KNOWN_PAGES = 16
"""The error pages that are remembered, for a job whose server returns just before it can be asked."""
_HTML_DOCUMENT = re.compile(rb"<(!doctype html|html)", re.IGNORECASE)
_WORD = re.compile(rb"[^\s<>\"']+")
_VARIABLE = re.compile(rb"[\d/]|^(GET|POST)$|.{20}")
"""Marks a word that may differ between two copies of a page: an id, a time, a path or a method."""

ReadDocument = Callable[[], Awaitable[bytes]]
"""Returns the server's 2xx answer at the document's path; empty if it gives none."""


class ServerPages:
    """What this gateway has learned from those answers."""

    def __init__(self) -> None:
        self._error_pages: deque[int] = deque(maxlen=KNOWN_PAGES)

    async def is_error_page(self, target: str, body: bytes, read_document: ReadDocument) -> bool:
        """Return whether the body of a 2xx response is a page that does not come from the model."""
        if not _is_page(body):
            return False
        if carries_prompt("POST", target) and _HTML_DOCUMENT.search(body):
            return True
        fingerprint = _fingerprint(body)
        if fingerprint in self._error_pages:
            return True
        other = await read_document()
        if _is_page(other) and _fingerprint(other) == fingerprint and fingerprint not in self._error_pages:
            self._error_pages.append(fingerprint)
        return fingerprint in self._error_pages


def _is_page(body: bytes) -> bool:
    return len(body) <= MAX_PAGE_BYTES and is_html(body)


def _fingerprint(page: bytes) -> int:
    """Return a number that is the same for all copies of a page."""
    return hash(tuple(b"" if _VARIABLE.search(word) else word for word in _WORD.findall(page)))
