"""What the adapters agree on: where a request goes, what its answer says of the endpoint, what may be sent twice. Pure."""

from __future__ import annotations

from urllib.parse import SplitResult, urlsplit

from trimtab.errors import TrimtabError

IDEMPOTENT = frozenset({"DELETE", "GET", "HEAD", "OPTIONS", "PUT", "TRACE"})
"""Methods that RFC 9110 calls idempotent: they may be sent again when it is not known whether they arrived."""

SESSION_HEADER = "x-session-id"
"""Requests with the same value stay at one endpoint, as `pick(key=...)` keeps them."""


CONNECT_SECONDS = 1.0
"""How long connecting may take while there is another endpoint to try: a node that is gone does not answer. The last one has the caller's own time."""


def parse_endpoint(endpoint: str) -> SplitResult:
    """The parts of a published endpoint. `10.0.0.7:8000` is taken for http. Raises `TrimtabError` when it is no address."""
    parts = urlsplit(endpoint if "://" in endpoint else f"http://{endpoint}")
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise TrimtabError(f"endpoint {endpoint!r} is not an http address; see `instances.endpoint` in the policy")
    return parts


def join_path(base: str, path: str) -> str:
    """`/v1` + `/chat` -> `/v1/chat`; an endpoint may have a path of its own."""
    return base.rstrip("/") + path


def rewrite_redirect(location: str, endpoint: str, service: str) -> str:
    """Where a redirect leads. One that names the endpoint names the service instead: clients send credentials to that only."""
    base = parse_endpoint(endpoint).geturl().rstrip("/")
    return service + location.removeprefix(base) if location.startswith(f"{base}/") else location
