"""Parsing of a complete request body, for the fields that routing needs. This module is pure."""

import re
from collections.abc import Mapping
from itertools import chain
from types import MappingProxyType
from typing import Any, NamedTuple

from trimtab.balancer.prompt import as_request
from trimtab_gateway.profiles.routes import PromptApi
from trimtab_gateway.request.headers import Request

MAX_CANDIDATES = 8
"""Fields named `model` that a scan keeps. Besides the request's own, there may be some in its metadata or tools."""
MAX_EXCERPT_BYTES = 1 << 16
"""A JSON body of up to this size is searched for ids. A larger limit costs CPU time for bodies that are data."""
LONGEST_FIELD_BYTES = 2048
"""Scans of consecutive chunks overlap by this much, so that a field may span both."""

_OUTPUT_LIMIT_FIELDS = ("max_completion_tokens", "max_tokens", "max_output_tokens")
_SEARCHED_ITEMS = 100
_JSON_MODEL = re.compile(rb'"model"\s{0,100}:\s{0,100}"((?:[^"\\]|\\/){1,1000})"')
_FORM_MODEL = re.compile(rb'name="?model"?\r\n(?:[^\r\n]{1,200}\r\n){0,4}\r\n([^\r\n]{1,1000})\r\n')


class Excerpt(NamedTuple):
    """The parts of a JSON body that may name state.

    Attributes:
        fields: those that any profile names.
        text: the whole body if it is small, and is not a prompt.
    """

    fields: Mapping[str, str] = MappingProxyType({})
    text: str = ""


NO_EXCERPT = Excerpt()


def take_excerpt(request: Request, body: bytes, document: Mapping[str, Any], names: frozenset[str]) -> Excerpt:
    """Return what is kept of a parsed body for finding its state, given the names of the profiles' fields."""
    if request.calls_generation_api and names.isdisjoint(document):
        return NO_EXCERPT
    present = (name for name in names.intersection(document) if type(document[name]) in (str, int))
    fields = {name: text for name in sorted(present) if (text := str(document[name])[:LONGEST_FIELD_BYTES])}
    is_searched = len(body) <= MAX_EXCERPT_BYTES and not request.calls_generation_api
    return Excerpt(fields, body.decode(errors="replace") if is_searched else "")


def parse_or_scan(body: bytes, scanner: ModelScanner) -> Mapping[str, Any] | None:
    """Return a body as a JSON object. Show any other body to the scanner, and return None."""
    try:
        document = as_request(body)
    except ValueError, RecursionError:
        document = None
    if document is None:
        scanner.scan(body)
    return document


def read_body(request: Request, body: bytes, scanner: ModelScanner) -> Mapping[str, Any] | None:
    """Set the request's model, streaming flag and sizes from its body, and return the body as a JSON object.

    Any other body, such as a form, is left to the scanner, and the result is None.
    """
    request.body_bytes = len(body)
    document = parse_or_scan(body, scanner)
    if document is None:
        return None
    request.is_stored = document.get("store") is True
    request.is_later_turn = _has_answer(document)
    if request.prompt_api is not None:
        document = _as_completion(document, request.prompt_api)
    model = document.get("model")
    request.model = model if isinstance(model, str) else request.model
    request.is_streaming = document.get("stream") is True
    for name in _OUTPUT_LIMIT_FIELDS:
        if type(tokens := document.get(name)) is int and tokens > 0:
            request.max_output_tokens = tokens
            break
    # The other APIs send an event at the end of the prefill, whatever follows it.
    may_be_silent = bool(document.get("tools")) or document.get("include_reasoning") is False
    request.may_withhold_output = may_be_silent and (request.creates_response or request.prompt_api is not None)
    return document


def _as_completion(document: Mapping[str, Any], api: PromptApi) -> Mapping[str, Any]:
    """Return what routing reads from a native request, under OpenAI's names. The server gets the original."""
    output_limit: object = document
    for key in api.output_limit:
        output_limit = output_limit.get(key) if isinstance(output_limit, dict) else None
    stream = document.get("stream")
    return {
        "model": document.get("model"),
        "tools": document.get("tools"),
        "prompt": [document[name] for name in api.fields if document.get(name)],
        "stream": api.streams_by_default if stream is None else stream,
        "max_tokens": output_limit,
    }


def _has_answer(document: Mapping[str, Any]) -> bool:
    """Return whether a request refers to an earlier answer, or contains one."""
    if document.get("previous_response_id"):
        return True
    items = document.get("messages") or document.get("input")
    for item in reversed(items[-_SEARCHED_ITEMS:]) if isinstance(items, list) else ():
        if isinstance(item, dict) and (item.get("role") in ("assistant", "tool") or "call_id" in item):
            return True
    return False


class ModelScanner:
    """Finds the model in a form, or in JSON that is too large or too malformed to parse.

    Attributes:
        candidates: the values of the first fields named `model`, at any depth.
    """

    def __init__(self) -> None:
        self._tail = b""
        self.candidates: list[str] = []

    def scan(self, chunk: bytes) -> None:
        """Search the next chunk of the body."""
        text = self._tail + chunk
        self._tail = text[-LONGEST_FIELD_BYTES:]
        for field in chain(_JSON_MODEL.finditer(text), _FORM_MODEL.finditer(text)):
            if len(self.candidates) >= MAX_CANDIDATES:
                return
            name = field[1].replace(b"\\/", b"/").decode(errors="replace")
            if name not in self.candidates:
                self.candidates.append(name)
