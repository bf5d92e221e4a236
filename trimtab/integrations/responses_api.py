"""Recognition of the stored responses of OpenAI's Responses API, each of which lives on one server.

The Lua filter in the gateway's `envoy.yaml` finds a response's id by the same rule.
"""

import re

MAX_SCANNED_BYTES = 65536
"""A response's id is looked for in this much of its body. Servers write it near the start."""

_ID_FIELD = re.compile(rb'"id"\s*:\s*"(resp[_-][\w-]{1,200})"')
"""Generated text cannot match, because JSON escapes its quotes."""
_ID_IN_PATH = re.compile(r"/responses/(resp[_-][\w-]{1,200})(?:/[a-z_]*)?(?:\?|$)")
_OVERLAP_BYTES = 256


def creates_response(method: str, path: str) -> bool:
    """Return whether a request asks the Responses API for a new response. `path` may include a query."""
    return method == "POST" and path.partition("?")[0].rstrip("/").endswith("/responses")


def response_id_in_path(path: str) -> str | None:
    """Return the id in a path that retrieves, cancels or deletes a stored response; None for any other path."""
    match = _ID_IN_PATH.search(path)
    return None if match is None else match[1]


class ResponseIdScanner:
    """Scans the chunks of one response, streamed or not, for its id."""

    def __init__(self) -> None:
        self._tail = b""
        self._remaining_bytes = MAX_SCANNED_BYTES

    def scan(self, chunk: bytes) -> str | None:
        """Return the id if this chunk completes it, and None for every other chunk."""
        if self._remaining_bytes <= 0:
            return None
        text = self._tail + chunk[: self._remaining_bytes]
        self._remaining_bytes -= len(chunk)
        self._tail = text[-_OVERLAP_BYTES:]
        match = _ID_FIELD.search(text)
        if match is None:
            return None
        self._remaining_bytes = 0
        return match[1].decode()
