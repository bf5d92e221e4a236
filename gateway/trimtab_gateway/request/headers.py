"""What routing needs to know from a request's headers. This module is pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from trimtab.balancer.prompt import MAX_BODY_BYTES, carries_prompt
from trimtab.integrations.responses_api import creates_response, response_id_in_path
from trimtab.integrations.target import SESSION_HEADER

_CONTENT_LENGTH = re.compile(r"[0-9]{1,18}")


@dataclass(slots=True)
class Request:
    """An HTTP request before its body has arrived.

    Attributes:
        headers: by lower-case name, including `:method` and `:path` if the proxy forwards them.
        has_body: whether a body follows.
        subset: the IP:PORT addresses to which the proxy restricts the request; None if any server will do.
    """

    headers: Mapping[str, str]
    has_body: bool
    subset: frozenset[str] | None = None

    @property
    def session(self) -> str | None:
        """The session affinity key, if the client sent one."""
        return self.headers.get(SESSION_HEADER)

    @property
    def calls_generation_api(self) -> bool:
        """Whether the body holds a prompt."""
        return self.has_body and carries_prompt(self.headers.get(":method", ""), self.headers.get(":path", ""))

    @property
    def is_body_readable(self) -> bool:
        """Whether the body is uncompressed, and not announced to be over the size limit."""
        if self.headers.get("content-encoding", "").strip().lower() not in ("", "identity"):
            return False
        length = self.headers.get("content-length")
        return length is None or (bool(_CONTENT_LENGTH.fullmatch(length)) and int(length) <= MAX_BODY_BYTES)

    @property
    def creates_response(self) -> bool:
        """Whether the server may store the response, for later requests to refer to."""
        return creates_response(self.headers.get(":method", ""), self.headers.get(":path", ""))

    @property
    def response_id(self) -> str | None:
        """The id of the stored response that the path names, as in `GET /v1/responses/ID`."""
        return response_id_in_path(self.headers.get(":path", ""))
