"""Counts the output tokens of a timed response. This module is pure.

The Lua filter in `envoy.yaml` applies the same rules inside Envoy.
"""

from __future__ import annotations

import re

REPORTED_EVENTS = (8, 16, 64, 256)
"""The numbers of events at which a stream's progress is reported. Each costs a call from Envoy.

The first events are left out, because hidden reasoning may follow them.
"""
_DATA_FIELD = b"\ndata:"
_JSON_LINE = b"\n{"
_OUTPUT_TOKENS = re.compile(rb'"(?:completion_tokens|output_tokens|eval_count|tokens_predicted)"\s*:\s*(\d{1,9})\D')
"""Generated text cannot match, because JSON escapes its quotes."""
_LONGEST_FIELD_BYTES = 64


class EventCounter:
    """Counts the events of one stream, wherever its chunks were split. In NDJSON, each line is one."""

    def __init__(self, *, is_ndjson: bool = False) -> None:
        self._marker = _JSON_LINE if is_ndjson else _DATA_FIELD
        self._tail = b"\n"
        self._events = 0

    def scan(self, chunk: bytes) -> int:
        """Return the events so far if this chunk makes a report due, and otherwise 0."""
        earlier = self._events
        text = self._tail + chunk
        self._tail = text[1 - len(self._marker) :]
        self._events += text.count(self._marker)
        return self._events if any(earlier < due <= self._events for due in REPORTED_EVENTS) else 0


class UsageScanner:
    """Finds the output tokens in one JSON response, wherever its chunks were split."""

    def __init__(self) -> None:
        self._tail = b""

    def scan(self, chunk: bytes) -> int:
        """Return the output tokens if this chunk completes their field, and otherwise 0."""
        text = self._tail + chunk
        field = _OUTPUT_TOKENS.search(text)
        self._tail = b"" if field else text[-_LONGEST_FIELD_BYTES:]
        return int(field[1]) if field else 0
