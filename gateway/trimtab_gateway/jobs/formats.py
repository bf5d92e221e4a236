"""The stored form of a job and of its result: one line of JSON, and then the body. This module is pure."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from http import HTTPStatus
from typing import Any, NamedTuple, Self

from multidict import CIMultiDict

from trimtab_common.jobs.records import VERSION, UnknownFormat

EXTENDED_VERSION = 2
"""Of a job or result whose body does not follow its first line, which a reader of version 1 must therefore refuse.

The body is a file, or a second line holds headers that exceed `RESULT_HEAD_BYTES`.
"""
BODY_KEY_VERSION = 3
"""Of a job or result whose body has its own key in Redis. A reader of version 2 would take that for a lost file."""
IN_REDIS = "redis"
"""Starts the name of such a body."""
MAX_SUMMARY_CHARACTERS = 256
"""A result's error, and the copy of its `RESULT_HEADERS`, are cut to this length to fit `RESULT_HEAD_BYTES`."""
RESULT_HEADERS = ("Content-Type", "Content-Encoding", "Location", "Inference-Header-Content-Length")
"""The headers without which a client cannot use the body. The last is Triton's."""
STREAM_ERROR = "the server's stream ended with an error event"
RESULT_HEAD_BYTES = 16_384
"""Holds the first line of any result, even if all of its text is escaped."""


def to_json(value: Any) -> bytes:
    """Serialize a value as one line of ASCII."""
    return json.dumps(value, separators=(",", ":")).encode()


class BodyFile(NamedTuple):
    """A file in `--state-dir`, or a key in a shared Redis, that holds a body."""

    name: str
    size: int


def _format_head(head: dict[str, Any], file: BodyFile | None) -> bytes:
    """Return the JSON that precedes a body."""
    if file and file.name.startswith(IN_REDIS):
        return to_json({"version": BODY_KEY_VERSION, "file": file, **head})
    if file or "has_header_line" in head:
        return to_json({"version": EXTENDED_VERSION, "file": file, **head})
    return to_json({"version": VERSION, **head})


def _parse_head(line: bytes) -> tuple[dict[str, Any], BodyFile | None]:
    """Parse the JSON that precedes a body. May raise `UnknownFormat`."""
    try:
        head = json.loads(line)
        version = head["version"]
    except ValueError, LookupError, TypeError:
        raise UnknownFormat("it is not an HTTP job; give Python producers a queue of another name") from None
    if version in (EXTENDED_VERSION, BODY_KEY_VERSION) and "file" in head:
        return head, BodyFile(*head["file"]) if head["file"] else None
    if version != VERSION:
        raise UnknownFormat(f"a later release stored it in format {version!r}; upgrade this gateway")
    return head, None


@dataclass(frozen=True, slots=True)
class StoredRequest:
    """A POST request.

    Attributes:
        origin: the scheme and host to which it was submitted, as in `https://api.example`, if known.
        client: its client's address, session and own headers. A repeated submission may have others.
        dropped_headers: the names of the headers that were not stored.
        file: holds the body instead of `body`.
    """

    target: str
    headers: dict[str, str]
    body: bytes
    webhook: str = ""
    origin: str = ""
    file: BodyFile | None = None
    client: dict[str, str] = field(default_factory=dict)
    dropped_headers: tuple[str, ...] = ()

    @property
    def size(self) -> int:
        """The length of the body in bytes."""
        return self.file.size if self.file else len(self.body)

    @property
    def digest(self) -> str:
        """Identifies a request whose body is loaded, whatever its origin, to detect a reused `Idempotency-Key`."""
        digest = sha256(StoredRequest(self.target, self.headers, b"", self.webhook).pack())
        digest.update(self.body)
        return digest.hexdigest()[:16]

    def pack(self) -> bytes:
        """Return the job's payload."""
        head = {"target": self.target, "headers": self.headers, "webhook": self.webhook}
        if self.origin:
            head["origin"] = self.origin
        if self.client:
            head["client"] = self.client
        if self.dropped_headers:
            head["dropped_headers"] = self.dropped_headers
        return b"%b\n%b" % (_format_head(head, self.file), self.body)

    @classmethod
    def unpack(cls, payload: bytes) -> Self:
        """Parse a job's payload. May raise `UnknownFormat`."""
        line, _, body = payload.partition(b"\n")
        head, file = _parse_head(line)
        client = head.get("client", {})
        dropped = tuple(head.get("dropped_headers", ()))
        origin = head.get("origin", "")
        return cls(head["target"], head["headers"], body, head["webhook"], origin, file, client, dropped)


@dataclass(frozen=True, slots=True)
class StoredResponse:
    """A server's response.

    Attributes:
        headers: may be a multidict, with repeated names.
        error: how a stream, or the work behind the response, failed despite its status.
        file: holds the body instead of `body`.
        dropped_headers: those of its request, which is deleted when the job succeeds.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes
    error: str = ""
    file: BodyFile | None = None
    dropped_headers: tuple[str, ...] = ()

    @property
    def size(self) -> int:
        """The length of the body in bytes."""
        return self.file.size if self.file else len(self.body)

    @property
    def is_success(self) -> bool:
        """Whether the status is 2xx, and no error followed."""
        return HTTPStatus.OK <= self.status < HTTPStatus.MULTIPLE_CHOICES and not self.error

    def pack(self) -> bytes:
        """Return the job's result."""
        headers = CIMultiDict(self.headers)
        summary = {name: headers[name][:MAX_SUMMARY_CHARACTERS] for name in RESULT_HEADERS if name in headers}
        head = {"status": self.status, "headers": summary}
        if self.error:
            head["error"] = self.error[:MAX_SUMMARY_CHARACTERS]
        if self.dropped_headers:
            head["dropped_headers"] = self.dropped_headers
        pairs = list(headers.items())
        line = _format_head(head if headers == summary else {**head, "all_headers": pairs}, self.file)
        if len(line) > RESULT_HEAD_BYTES:
            line = b"%b\n%b" % (_format_head({**head, "has_header_line": True}, self.file), to_json(pairs))
        return b"%b\n%b" % (line, self.body)

    @classmethod
    def unpack(cls, result: bytes) -> Self:
        """Parse a job's result, or its first `RESULT_HEAD_BYTES`, which may lack headers. May raise `UnknownFormat`."""
        line, _, body = result.partition(b"\n")
        head, file = _parse_head(line)
        headers = head.get("all_headers", head["headers"])
        if head.get("has_header_line"):
            header_line, is_complete, body = body.partition(b"\n")
            if is_complete:
                headers = json.loads(header_line)
        dropped = tuple(head.get("dropped_headers", ()))
        return cls(head["status"], CIMultiDict(headers), body, head.get("error", ""), file, dropped)
