"""Detection of error events in server-sent event streams, which fail after a status of 200 has been sent.

The Lua filter in the gateway's `envoy.yaml` applies the same rules inside Envoy.
"""

import re

_ERROR_EVENT = re.compile(
    rb"""\n(?: event:\ ?(?:error|response\.failed)\r?\ndata:                 # Anthropic, Responses API
             | data:\ ?\{\s*"error"\s*:\s*[{"]                             # OpenAI, vLLM, SGLang, Triton
             | data:\ ?\{\s*"(?:object|type)"\s*:\s*"(?:error|response\.failed)"
         )[^\n]*\n""",
    re.VERBOSE,
)
"""Generated text cannot match, because JSON escapes its line breaks."""
_CLIENT_ERROR_CODE = re.compile(rb'"code"\s*:\s*(4\d\d)\b')
_CLIENT_ERROR_TYPE = b'"invalid_request_error"'
LONGEST_EVENT_BYTES = 16384
"""An unfinished event is kept up to this size. A longer one is judged by its beginning."""


def is_event_stream(content_type: str | None) -> bool:
    """Return whether a Content-Type header announces server-sent events."""
    return content_type is not None and "text/event-stream" in content_type.lower()


class ErrorEventScanner:
    """Scans the chunks of one response, wherever they were split."""

    def __init__(self) -> None:
        self._unfinished = b"\n"

    def scan(self, chunk: bytes) -> int | None:
        """Return the HTTP status that an error event in this chunk stands for, or None if there is none."""
        text = self._unfinished + chunk
        # The last two lines are enough, as an event's name and its data are adjacent.
        last_line = text.rfind(b"\n")
        self._unfinished = text[max(0, text.rfind(b"\n", 0, max(0, last_line))) :]
        if len(self._unfinished) > LONGEST_EVENT_BYTES:
            self._unfinished = b"\n" if text.endswith(b"\n") else b""
            text += b"\n"
        if b"error" not in text and b"response.failed" not in text:
            return None
        event = _ERROR_EVENT.search(text)
        return None if event is None else _status_of(event[0])


def _status_of(event: bytes) -> int:
    """Return the HTTP status that an error event stands for: its 4xx code, 400 for an invalid request, or else 500."""
    if code := _CLIENT_ERROR_CODE.search(event):
        return int(code[1])
    return 400 if _CLIENT_ERROR_TYPE in event else 500
