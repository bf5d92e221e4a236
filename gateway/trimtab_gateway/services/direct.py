"""What Envoy is told about a service that it balances without the picker."""

from __future__ import annotations

import re
from dataclasses import dataclass

from trimtab.integrations.target import SESSION_HEADER
from trimtab_gateway.request.headers import JOB_HEADER, MODELS_HEADER, PRIORITY_HEADER, Request

STATELESS_LLM_ROUTES = (
    r"(/v[12])?/(chat/completions|completions?|embeddings?|embed|messages|rerank|score|classify|pooling|generate"
    r"|audio/(speech|transcriptions|translations))"
)
"""What any server of an LLM can answer. Commands and the Responses API, which stores responses, are not among them."""
PICKER_HEADERS = (PRIORITY_HEADER, SESSION_HEADER, JOB_HEADER, MODELS_HEADER)
"""A request with one of these asks for something that only the picker can do."""
SMALL_BODY_LENGTH = r"\d{1,6}"
"""The Content-Length of a request that may skip an overloaded picker."""


@dataclass(frozen=True, slots=True)
class DirectService:
    """A service of which any server can answer a request.

    Attributes:
        names: those by which a header or a path selects it; empty if it gets every request.
        pool: the group of its servers in Envoy.
        is_llm: whether its servers have commands and stored responses, so that only known routes are safe.
        is_permanent: whether the user has left it to Envoy. If not, the picker is overloaded.
    """

    names: tuple[str, ...]
    pool: str
    is_llm: bool
    is_permanent: bool

    def covers(self, request: Request) -> bool:
        """Return whether a request of this service with a small body would match a direct route."""
        headers = request.headers
        if any(name in headers for name in PICKER_HEADERS):
            return False
        is_small = re.fullmatch(SMALL_BODY_LENGTH, headers.get("content-length", ""))
        return bool(is_small and (not self.is_llm or re.fullmatch(STATELESS_LLM_ROUTES, request.path)))
