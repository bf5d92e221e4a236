"""Finds the model that a request's server must have in memory. It selects no service. This module is pure."""

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any
from urllib.parse import unquote_plus

from trimtab_gateway.request.document import LONGEST_FIELD_BYTES, MAX_EXCERPT_BYTES, ModelScanner
from trimtab_gateway.request.headers import Request

MAX_NAME_CHARACTERS = 1000
"""The part of a name that is kept, which bounds the memory of a waiting request."""

_FIELD_TYPES = re.compile(r"[/+]json\b|multipart/form-data|urlencoded", re.IGNORECASE)


def may_have_fields(request: Request) -> bool:
    """Return whether a body may be JSON or a form. One without a length may be a live stream, and is not awaited."""
    if not (request.content_length and request.may_name_model):
        return False
    content_type = request.headers.get("content-type", "text/plain")
    if content_type.startswith("text/plain"):  # what clients send if they are given JSON as a string
        return request.content_length <= MAX_EXCERPT_BYTES
    return bool(_FIELD_TYPES.search(content_type))


class CheckpointScanner(ModelScanner):
    """Also searches for the fields that profiles name, and in URL-encoded forms.

    Args:
        fields: keys such as `settings.checkpoint`. The first that has a value counts.
    """

    def __init__(self, fields: Sequence[str], headers: Mapping[str, str]) -> None:
        super().__init__()
        self._fields = fields
        self._content_type = headers.get("content-type", "")
        self._overlap = b"&"
        self._values: dict[str, str] = {}

    def scan(self, chunk: bytes) -> None:
        """Search the next chunk of a body that is not parsed."""
        super().scan(chunk)
        text = self._overlap + chunk
        self._overlap = text[-LONGEST_FIELD_BYTES:]
        content_type = self._content_type.lower()
        for field in self._fields:
            in_form, in_query, in_json = _patterns_for(field)
            if match := in_form.search(text):
                self._values.setdefault(field, match[1].decode(errors="replace"))
            elif "urlencoded" in content_type and (match := in_query.search(text)):
                self._values[field] = unquote_plus(match[1].decode(errors="replace"))  # the last chunk may have cut it
            elif "multipart/" not in content_type and (match := in_json.search(text)):
                with suppress(ValueError):
                    self._values.setdefault(field, json.loads(match[1]))

    def find(self, document: Mapping[str, Any] | None) -> str:
        """Return the name in a parsed body, or else in what has been scanned; empty if there is none."""
        for field in self._fields:
            value = self._values.get(field) if document is None else _look_up(document, field)
            if value and isinstance(value, str):
                return value[:MAX_NAME_CHARACTERS].encode(errors="replace").decode()  # JSON allows lone surrogates
        return ""


def _look_up(value: object, field: str) -> object:
    for key in field.split("."):
        value = value.get(key) if isinstance(value, dict) else None
    return value


@lru_cache
def _patterns_for(field: str) -> tuple[re.Pattern[bytes], re.Pattern[bytes], re.Pattern[bytes]]:
    """Return the patterns of a field's last key in a multipart form, in a URL-encoded form, and in JSON."""
    key = re.escape(field.rpartition(".")[2].encode())
    return (
        re.compile(rb'name=(?<!filename=)"?%b"?\r\n(?:[^\r\n]{1,200}\r\n){0,4}\r\n([^\r\n]{1,1000})\r\n' % key),
        re.compile(rb"&%b=([^&\x00-\x1f]{1,1000})" % key),
        re.compile(rb'"%b"\s{0,100}:\s{0,100}("(?:[^"\\]|\\.){1,1000}")' % key),
    )
