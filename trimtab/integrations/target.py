"""URL rewriting and retry rules that the HTTP integrations share."""

from urllib.parse import SplitResult, urlsplit

from trimtab.errors import TrimtabError

IDEMPOTENT = frozenset({"DELETE", "GET", "HEAD", "OPTIONS", "PUT", "TRACE"})
"""The idempotent methods of RFC 9110, which may be retried even if the first attempt may have arrived."""

SESSION_HEADER = "x-session-id"
"""The header whose value is the session affinity key, as in `pick(key=...)`."""


CONNECT_SECONDS = 1.0
"""Connect timeout while another endpoint remains. A shorter one skips dead nodes sooner, but also slow ones."""


def parse_endpoint(endpoint: str) -> SplitResult:
    """Split an endpoint into URL parts, assuming http without a scheme. Raise `TrimtabError` if it is not HTTP(S)."""
    parts = urlsplit(endpoint if "://" in endpoint else f"http://{endpoint}")
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise TrimtabError(f"endpoint {endpoint!r} is not an http address; see `instances.endpoint` in the policy")
    return parts


def join_path(base: str, path: str) -> str:
    """Append a request's path to an endpoint's base path: `/v1` and `/chat` give `/v1/chat`."""
    return base.rstrip("/") + path


def rewrite_redirect(location: str, endpoint: str, service: str) -> str:
    """Replace the endpoint in a redirect's Location with the service's URL, so that clients keep their credentials."""
    base = parse_endpoint(endpoint).geturl().rstrip("/")
    return service + location.removeprefix(base) if location.startswith(f"{base}/") else location
