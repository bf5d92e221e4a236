"""The CORS headers that servers send, so that a browser can also read the gateway's own answers. This module is pure.

The gateway has no CORS policy of its own. It allows an origin only after a server has.
"""

from collections.abc import Mapping

ALLOW_ORIGIN = "access-control-allow-origin"
ANY_ORIGIN = "*"
MAX_ORIGINS = 256
"""Bounds the memory if servers allow every origin by name."""
MAX_ORIGIN_CHARACTERS = 300
"""Room for the longest host name."""
_RESPONSE_HEADERS = (ALLOW_ORIGIN, "access-control-allow-credentials", "access-control-expose-headers")


class AllowedOrigins:
    """The CORS headers of the servers' latest responses, by origin."""

    def __init__(self) -> None:
        self._headers: dict[str, dict[str, str]] = {}

    def record(self, origin: str, response_headers: Mapping[str, str]) -> None:
        """Remember the headers of a response that allows an origin."""
        allowed = response_headers.get(ALLOW_ORIGIN)
        if allowed not in (origin, ANY_ORIGIN) or len(origin) > MAX_ORIGIN_CHARACTERS:
            return
        self._headers.pop(allowed, None)
        headers = {name: response_headers[name] for name in _RESPONSE_HEADERS if name in response_headers}
        self._headers[allowed] = {**headers, "vary": "Origin"}
        if len(self._headers) > MAX_ORIGINS:
            del self._headers[next(iter(self._headers))]

    def forget(self, origin: str) -> None:
        """Stop allowing an origin."""
        self._headers.pop(origin, None)
        self._headers.pop(ANY_ORIGIN, None)

    def headers_for(self, origin: str) -> Mapping[str, str]:
        """Return the headers for an answer to a request from this origin."""
        return self._headers.get(origin) or self._headers.get(ANY_ORIGIN, {})
