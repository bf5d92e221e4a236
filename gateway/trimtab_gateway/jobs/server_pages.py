"""Judges a job's response by what the same server answers at the path of its OpenAPI document.

A tunnel that has lost its server answers every path with one page, whereas a model returns HTML only on its own route.
The document itself shows whether a 404 means that the server lacks a route.
"""

import asyncio
import re
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from fnmatch import fnmatchcase

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer.prompt import carries_prompt
from trimtab_gateway.engines.readers.parsing import read_object
from trimtab_gateway.pool.apps import is_html
from trimtab_gateway.profiles.patterns import normalize

TUNNEL_ERROR = "a tunnel or proxy answered with its own page"
MAX_PAGE_BYTES = 1 << 20
"""A larger response is no error page. More covers pages with large images, and costs time for large results."""
KNOWN_PAGES = 16
"""The error pages that are remembered, for a job whose server returns just before it can be asked."""
DOCUMENT_SECONDS = 2.0
"""How long a server's routes are remembered. More saves calls, and fails jobs for a route that has just been added."""
_HTML_DOCUMENT = re.compile(rb"<(!doctype html|html)", re.IGNORECASE)
_WORD = re.compile(rb"[^\s<>\"']+")
_VARIABLE = re.compile(rb"[\d/]|^(GET|POST)$|.{20}")
"""Marks a word that may differ between two copies of a page: an id, a time, a path or a method."""

type ReadDocument = Callable[[], Awaitable[bytes]]
"""Returns the server's 2xx answer at the document's path; empty if it gives none."""


class ServerPages:
    """What this gateway has learned from those answers."""

    def __init__(self, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self._routes: dict[str, Sequence[str]] = {}  # by engine
        self._routes_expire_at = 0.0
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

    async def lacks_route(self, engine: str, target: str, read_document: ReadDocument) -> bool:
        """Return whether an engine has an OpenAPI document, and that has no POST for a path."""
        if self._clock.monotonic() >= self._routes_expire_at:
            self._routes.clear()
            self._routes_expire_at = self._clock.monotonic() + DOCUMENT_SECONDS
        routes = self._routes.get(engine)
        if routes is None:
            routes = self._routes[engine] = await asyncio.to_thread(_parse_post_routes, await read_document())
        path = normalize(target)
        # A job's path may still begin with its service's name, and a placeholder may stand for several segments.
        patterns = (prefix + route for route in routes for prefix in ("", "/services/*"))
        return bool(routes) and not any(fnmatchcase(path, pattern) for pattern in patterns)


def _parse_post_routes(document: bytes) -> list[str]:
    """Return the paths that may accept a POST, with `*` for each placeholder."""
    paths = read_object(document).get("paths")
    if not isinstance(paths, dict):
        return []
    return [
        normalize(re.sub(r"\{[^}]*\}", "*", path))
        for path, operations in paths.items()
        if not (isinstance(operations, dict) and operations) or operations.keys() & {"post", "$ref"}
    ]


def _is_page(body: bytes) -> bool:
    return len(body) <= MAX_PAGE_BYTES and is_html(body)


def _fingerprint(page: bytes) -> int:
    """Return a number that is the same for all copies of a page."""
    return hash(tuple(b"" if _VARIABLE.search(word) else word for word in _WORD.findall(page)))
