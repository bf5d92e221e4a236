"""Read a response's outcome from its JSON, or from the events of its stream."""

import json
from dataclasses import dataclass
from typing import Any

FINAL_EVENTS = ("message_stop", "response.completed", "response.incomplete")
OPENING_EVENTS = ("message_start", "response.created")
"""Of the Messages and Responses APIs. A stream that has one of these must also have a final event."""


@dataclass(kw_only=True)
class Result:
    """One request's outcome. A figure is None if the response does not show it."""

    failure: str = ""
    """Empty after a success. It never quotes the server, which might repeat a key."""
    is_unreachable: bool = False
    """Whether no connection could be opened. A running server may also drop an open one."""
    latency_seconds: float = 0.0
    ttft_seconds: float | None = None
    prompt_tokens: int | None = None
    cached_tokens: int | None = None
    answer: str = ""
    body: bytes = b""
    """Empty unless the request has a `line`."""


def look_up(value: Any, *path: str | int) -> Any:
    """Return the item at a path in parsed JSON, or None if it has another shape."""
    try:
        for step in path:
            value = value[step]
    except LookupError, TypeError:
        return None
    return value


def parse_json(data: bytes) -> Any:
    """Return parsed JSON, or None if it is invalid."""
    try:
        return json.loads(data)
    except ValueError, RecursionError:
        return None


class ResponseReader:
    """Fills in a result from the parts of a response."""

    def __init__(self) -> None:
        self.result = Result()
        self._needs_final_event = False
        self._has_final_event = False

    @property
    def is_cut(self) -> bool:
        """Whether the stream so far lacks the final event of its API."""
        return self._needs_final_event and not self._has_final_event

    def read_document(self, document: Any) -> None:
        """Record the error and token counts of a whole response or an event."""
        error = look_up(document, "error")  # a number could be a model's output
        if (error and isinstance(error, str | dict)) or look_up(document, "type") in ("error", "response.failed"):
            self.result.failure = "error in the response"
        if isinstance(tokens := look_up(document, "usage", "prompt_tokens"), int):
            self.result.prompt_tokens = tokens
        if isinstance(tokens := look_up(document, "usage", "prompt_tokens_details", "cached_tokens"), int):
            self.result.cached_tokens = tokens

    def read_line(self, line: bytes, elapsed_seconds: float) -> None:
        """Record one line of server-sent events or JSON Lines."""
        data = line.removeprefix(b"data:").strip()
        if line.startswith(b"error:") or data in (b"event: error", b"event:error"):
            self.result.failure = "error in the response"
        self._has_final_event |= data == b"[DONE]"
        event = parse_json(data)
        if not isinstance(event, dict):
            return
        self.read_document(event)
        choice = look_up(event, "choices", 0)
        finish_reason = look_up(choice, "finish_reason")
        if finish_reason in ("error", "abort"):
            self.result.failure = "error in the response"
        self._needs_final_event |= bool(choice) or "done" in event or event.get("type") in OPENING_EVENTS
        self._has_final_event |= bool(finish_reason or event.get("done")) or event.get("type") in FINAL_EVENTS
        if isinstance(text := look_up(choice, "delta", "content"), str):
            self.result.answer += text
        if self.result.ttft_seconds is None and (finish_reason or _has_token(event, choice)):
            self.result.ttft_seconds = elapsed_seconds


def _has_token(event: dict[str, Any], choice: Any) -> bool:
    """Tell output from the announcement of a role, which a server may send before it has read the prompt."""
    if isinstance(delta := look_up(choice, "delta"), dict):
        return any(value for name, value in delta.items() if name != "role")
    return bool(look_up(choice, "text")) or "delta" in event or "done" in event
