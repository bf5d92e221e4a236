"""The stored form of a job and of its result: one line of JSON, and then the body. This module is pure."""

from __future__ import annotations

import json
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Self

VERSION = 1
"""Of jobs, results, files and batches. A reader ignores fields that it does not know, so adding one keeps it."""
MAX_HEADER_CHARACTERS = 256
"""A result's header values are cut to this length, so that they fit `RESULT_HEAD_BYTES`."""
RESULT_HEADERS = ("Content-Type", "Content-Encoding", "Location", "Inference-Header-Content-Length")
"""The response headers without which a client cannot use the body. The last is Triton's."""
RESULT_HEAD_BYTES = 16_384
"""Holds the first line of any result, even if all of its header values are escaped."""


class UnknownFormat(ValueError):
    """The data was not stored by this release or an earlier one."""


def to_json(value: Any) -> bytes:
    """Serialize a value as one line of ASCII."""
    return json.dumps(value, separators=(",", ":")).encode()


def _pack(head: dict[str, Any], body: bytes) -> bytes:
    """Join a head and a body."""
    return b"%b\n%b" % (to_json({"version": VERSION, **head}), body)


def _unpack(data: bytes) -> tuple[dict[str, Any], bytes]:
    """Split data into its head and its body. May raise `UnknownFormat`."""
    line, _, body = data.partition(b"\n")
    try:
        head = json.loads(line)
        version = head["version"]
    except (ValueError, LookupError, TypeError):
        raise UnknownFormat("it is not an HTTP job; give Python producers a queue of another name") from None
    if version != VERSION:
        raise UnknownFormat(f"a later release stored it in format {version!r}; upgrade this gateway")
    return head, body


@dataclass(frozen=True, slots=True)
class StoredRequest:
    """A POST request. Equal requests have equal bytes, which is how a reused `Idempotency-Key` is detected."""

    target: str
    headers: dict[str, str]
    body: bytes
    webhook: str = ""

    def pack(self) -> bytes:
        """Return the job's payload."""
        return _pack({"target": self.target, "headers": self.headers, "webhook": self.webhook}, self.body)

    @classmethod
    def unpack(cls, payload: bytes) -> Self:
        """Parse a job's payload. May raise `UnknownFormat`."""
        head, body = _unpack(payload)
        return cls(head["target"], head["headers"], body, head["webhook"])


@dataclass(frozen=True, slots=True)
class StoredResponse:
    """A server's response."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def is_success(self) -> bool:
        """Whether the status is 2xx."""
        return HTTPStatus.OK <= self.status < HTTPStatus.MULTIPLE_CHOICES

    def pack(self) -> bytes:
        """Return the job's result."""
        headers = {name: value[:MAX_HEADER_CHARACTERS] for name, value in self.headers.items()}
        return _pack({"status": self.status, "headers": headers}, self.body)

    @classmethod
    def unpack(cls, result: bytes) -> Self:
        """Parse a job's result, or its first `RESULT_HEAD_BYTES`. May raise `UnknownFormat`."""
        head, body = _unpack(result)
        return cls(head["status"], head["headers"], body)
