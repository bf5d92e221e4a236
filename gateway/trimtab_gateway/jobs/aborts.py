"""Finds a generation that its engine has aborted, although the response has status 200. This module is pure."""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from http import HTTPStatus

ABORT_ERROR = "the server aborted the generation"
_CANDIDATE = re.compile(rb'"(?:abort|error|cancelled|failed)"')
"""Text without any of these values is not parsed."""


def find_abort_status(body: bytes) -> int:
    """Return the HTTP status for which an abort in a JSON body or a stream stands; 0 if there is none."""
    return next(filter(None, map(_read_status, _parse_candidates(body))), 0)


def _parse_candidates(body: bytes) -> Iterator[object]:
    """Yield the whole document, or else those events or lines of a stream that may report an abort."""
    if not _CANDIDATE.search(body):
        return
    with suppress(ValueError, RecursionError):
        yield json.loads(body)
        return
    for line in filter(_CANDIDATE.search, body.splitlines()):
        with suppress(ValueError, RecursionError):
            yield json.loads(line.removeprefix(b"data:"))


def _read_status(document: object) -> int:
    """Read only the fields in which engines report an abort, since a model's own output may mention one."""
    match document:
        case list(parts) | {"choices": list(parts)}:
            return next(filter(None, map(_read_finish, parts)), 0)
        case {"object": "response", "status": status} | {"response": {"object": "response", "status": status}}:
            return HTTPStatus.INTERNAL_SERVER_ERROR if status in ("cancelled", "failed") else 0
    return _read_finish(document)


def _read_finish(generation: object) -> int:
    """Return the status of one choice, or of one output of an engine's own route. SGLang may name it."""
    match generation:
        case {"meta_info": {"finish_reason": reason}} | {"finish_reason": reason}:
            match reason:
                case {"type": "abort", "status_code": int(status)} if status >= HTTPStatus.BAD_REQUEST:
                    return status
                case "abort" | "error" | {"type": "abort" | "error"}:
                    return HTTPStatus.INTERNAL_SERVER_ERROR
    return 0
