"""Turns responses into the lines of a batch's output files. This module is pure.

A response that is a file, or that Base64 would enlarge, is kept as it is and formatted during each download. Any other
is kept as its line, which takes no more room.
"""

import base64
import codecs
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Self

from trimtab_gateway.jobs.batches.usage import count_tokens
from trimtab_gateway.jobs.formats import STREAM_ERROR, BodyFile, StoredResponse, to_json

CHUNK_BYTES = 256 << 10
"""Files are read, stored and formatted in parts of this size. Larger ones save calls, and take more memory."""
MAX_BASE64_BYTES = 4096
"""A binary response up to this size is kept as its line, which wastes a third and saves a call in each download."""
_NOT_ASCII = re.compile(r"[^\x00-\x7f]+")


@dataclass(frozen=True, slots=True)
class Entry:
    """What an output file keeps of one line.

    Attributes:
        data: the line if `is_formatted`, or else a packed `RawLine`.
        size: the line's length in bytes.
    """

    data: bytes
    size: int
    is_success: bool = False
    is_formatted: bool = True
    tokens: dict[str, int] = field(default_factory=dict)


class RawLine(NamedTuple):
    """A response's body, and the text around it in its line.

    Attributes:
        encoding: "base64", "text", or the character encoding of a JSON body.
    """

    prefix: str
    suffix: str
    encoding: str
    file: BodyFile | None
    body: bytes

    def pack(self) -> bytes:
        """Return the stored form."""
        head = {"file": self.file, "prefix": self.prefix, "suffix": self.suffix, "encoding": self.encoding}
        return b"%b\n%b" % (to_json(head), self.body)

    @classmethod
    def unpack(cls, data: bytes) -> Self:
        """Parse the stored form."""
        line, _, body = data.partition(b"\n")
        head = json.loads(line)
        return cls(head["prefix"], head["suffix"], head["encoding"], head["file"] and BodyFile(*head["file"]), body)


class BodyEncoder:
    """Encodes a body as ASCII on one line, in chunks of any size. Stored sizes rely on its exact output."""

    def __init__(self, encoding: str) -> None:
        self._encoding = encoding
        charset = "utf-8" if encoding in ("base64", "text") else encoding
        self._decoder = codecs.getincrementaldecoder(charset)("surrogatepass")
        self._rest = b""

    def encode(self, chunk: bytes) -> bytes:
        """Return the output for the next chunk."""
        if self._encoding == "base64":
            data = self._rest + chunk
            end = len(data) - len(data) % 3
            self._rest = data[end:]
            return base64.b64encode(data[:end])
        text = self._decoder.decode(chunk)
        if self._encoding == "text":
            return to_json(text)[1:-1]
        if not text.isascii():  # in JSON, such characters occur only in strings, and line breaks only outside them
            text = _NOT_ASCII.sub(lambda match: json.dumps(match[0])[1:-1], text)
        return text.encode().translate(None, b"\r\n")

    def finish(self) -> bytes:
        """Return the rest of the output."""
        return base64.b64encode(self._rest)


def split_chunks(body: bytes) -> Iterator[bytes]:
    """Yield a body in parts."""
    for start in range(0, len(body), CHUNK_BYTES):
        yield body[start : start + CHUNK_BYTES]


def result_entry(job_id: str, custom_id: Any, response: StoredResponse, file: BodyFile | None = None) -> Entry:
    """Return the entry for a response whose body is loaded, and is also in `file` if that is given."""
    encoding, document = _detect_encoding(response.body)
    tokens = count_tokens(document) if response.is_success else {}
    prefix, suffix = _format_envelope(job_id, custom_id, response, encoding)
    if file or (encoding == "base64" and len(response.body) > MAX_BASE64_BYTES):
        size = len(prefix) + sum(map(len, _encode(response.body, encoding))) + len(suffix)
        raw = RawLine(prefix, suffix, encoding, file, b"" if file else response.body)
        return Entry(raw.pack(), size, response.is_success, is_formatted=False, tokens=tokens)
    body = b"".join(_encode(response.body, encoding)) if document is None else to_json(document)
    line = b"".join((prefix.encode(), body, suffix.encode()))
    return Entry(line, len(line), response.is_success, tokens=tokens)


def error_entry(job_id: str, custom_id: Any, code: str, message: str) -> Entry:
    """Return the entry for a request that got no response."""
    error = {"code": code, "message": message}
    line = to_json({"id": job_id, "custom_id": custom_id, "response": None, "error": error}) + b"\n"
    return Entry(line, len(line))


def _encode(body: bytes, encoding: str) -> Iterator[bytes]:
    """Yield the encoded parts of a body."""
    encoder = BodyEncoder(encoding)
    yield from map(encoder.encode, split_chunks(body))
    yield encoder.finish()


def _detect_encoding(body: bytes) -> tuple[str, Any]:
    """Return a body's encoding, and its value if it is JSON."""
    with suppress(ValueError, RecursionError):
        return json.detect_encoding(body), json.loads(body)
    try:
        body.decode()
    except UnicodeDecodeError:
        return "base64", None
    return "text", None


def _format_envelope(job_id: str, custom_id: Any, response: StoredResponse, encoding: str) -> tuple[str, str]:
    """Return the text before and after a body in its line."""
    quoted_id = json.dumps(job_id)
    prefix = (
        f'{{"id":{quoted_id},"custom_id":{json.dumps(custom_id)},'
        f'"response":{{"status_code":{response.status:d},"request_id":{quoted_id},"body":'
    )
    code = "stream_failed" if response.error == STREAM_ERROR else "work_failed"
    error = to_json({"code": code, "message": response.error}).decode() if response.error else "null"
    suffix = f'}},"error":{error}}}\n'
    if encoding == "base64":
        content_type = json.dumps(response.headers.get("Content-Type"))
        return f'{prefix}{{"content_type":{content_type},"b64":"', f'"}}{suffix}'
    quote = '"' if encoding == "text" else ""
    return prefix + quote, quote + suffix
