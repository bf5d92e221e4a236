"""Reads the lines of an input file. This module is pure."""

import io
import json
from dataclasses import dataclass
from typing import Any

from trimtab_common.decoding import MARK_INVALID, chunk_decoder
from trimtab_gateway.jobs.api.submission import MAX_BODY_BYTES

MAX_CUSTOM_ID_CHARACTERS = 512
_BODY_ENCODER = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":"))


class LineSplitter:
    """Splits a file that arrives in chunks, in UTF-8 or UTF-16, with any line ending and byte order mark."""

    def __init__(self) -> None:
        self._decode = chunk_decoder(MARK_INVALID)
        self._newlines = io.IncrementalNewlineDecoder(None, translate=True)
        self._unfinished: list[str] = []
        self._count = 0

    def split(self, chunk: bytes) -> list[tuple[int, str]]:
        """Return the number and text of each line that this chunk completes, if it is not blank. b"" ends the file."""
        is_last = not chunk
        text = self._newlines.decode(self._decode(chunk, is_last), is_last)
        *lines, rest = (text + ("\n" if is_last else "")).split("\n")
        if lines:
            lines[0] = "".join([*self._unfinished, lines[0]])
            self._unfinished = []
        self._unfinished.append(rest)
        numbered = enumerate((line.strip().lstrip("\ufeff") for line in lines), start=self._count + 1)
        self._count += len(lines)
        return [(number, line) for number, line in numbered if line]


class BadLine(Exception):
    """A line is invalid."""

    def __init__(self, code: str, message: str, param: str | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.param = param

    def describe(self, number: int | None) -> dict[str, Any]:
        """Return an entry of the batch's `errors`."""
        message = f"Line {number}: {self}" if number else str(self)
        return {"code": self.code, "message": message, "param": self.param, "line": number}


@dataclass(frozen=True, slots=True)
class Line:
    """One request of a batch."""

    custom_id: str | int
    model: str
    body: bytes


def parse_object(text: str) -> dict[str, Any]:
    """Parse a line as a JSON object. May raise `BadLine`."""
    try:
        fields = json.loads(text.encode())
    except UnicodeEncodeError:
        raise BadLine("invalid_json_line", "it is not UTF-8; save the file as UTF-8.") from None
    except json.JSONDecodeError as error:
        raise BadLine("invalid_json_line", f"invalid JSON at column {error.colno}: {error.msg}.") from None
    except ValueError, RecursionError:
        raise BadLine("invalid_json_line", "its JSON is nested too deeply, or has too long a number.") from None
    if not isinstance(fields, dict):
        raise BadLine("invalid_json_line", "expected one JSON object with custom_id, method, url and body.")
    return fields


def parse_line(text: str, endpoint: str) -> Line:
    """Parse a line of a batch for this endpoint. May raise `BadLine`."""
    fields = parse_object(text)
    custom_id, body = fields.get("custom_id"), fields.get("body")
    if type(custom_id) not in (str, int) or not 0 < len(str(custom_id)) <= MAX_CUSTOM_ID_CHARACTERS:
        raise BadLine(
            "invalid_custom_id", f"custom_id must have 1 to {MAX_CUSTOM_ID_CHARACTERS} characters.", "custom_id"
        )
    if str(fields.get("method", "POST")).upper() != "POST":
        raise BadLine("invalid_method", "method must be POST.", "method")
    if str(fields.get("url", endpoint)).strip("/ ") != endpoint.strip("/"):
        raise BadLine("mismatched_url", f"url must be the batch's endpoint, {endpoint}.", "url")
    if not isinstance(body, dict):
        raise BadLine("invalid_body", "body must be a JSON object.", "body")
    if body.get("stream") is True:
        raise BadLine("invalid_body", "a batch cannot stream; remove stream.", "body.stream")
    encoded = _BODY_ENCODER.encode(body).encode(errors="backslashreplace")
    if len(encoded) > MAX_BODY_BYTES:
        raise BadLine("too_large", f"body is larger than {MAX_BODY_BYTES >> 20} MiB.", "body")
    return Line(fields["custom_id"], str(body.get("model", "")), encoded)
