"""Turns an HTTP request into a job."""

import asyncio
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from hashlib import sha256
from http import HTTPStatus

from aiohttp import web

from trimtab.integrations.target import SESSION_HEADER
from trimtab_gateway.envoy_config.trusted_proxies import FORWARDED_FOR
from trimtab_gateway.jobs.api.own_headers import AFFINITY_COOKIE, is_text, split_own_headers
from trimtab_gateway.jobs.errors import ApiError, full, invalid, too_large
from trimtab_gateway.jobs.formats import StoredRequest
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.request.headers import ACCESS_HEADER, MODELS_HEADER, SERVICE_HEADER, TENANT_HEADER

MAX_BODY_BYTES = 64 << 20
"""The largest body that Envoy can retry, and in which the picker finds a model."""
MAX_UPLOADING_BYTES = 256 << 20
"""Bounds the memory for the bodies of all submissions in progress."""
STALL_SECONDS = 45.0
"""As for other uploads in `envoy.yaml`."""
MAX_HEADERS = 84
MAX_HEADER_BYTES = 56 << 10
"""What a job may store. Envoy accepts 100 headers of 60 KiB in all, and each attempt adds some."""
CALLER_HEADERS = (SERVICE_HEADER, TENANT_HEADER, ACCESS_HEADER, MODELS_HEADER)
"""With these, a job has the rights of the key that submitted it."""
KEPT_HEADERS = (
    *("accept", "accept-language", "content-encoding", "content-type"),
    *("anthropic-beta", "anthropic-version", "inference-header-content-length", "openai-beta"),
    *(SESSION_HEADER, *CALLER_HEADERS),
)
"""These are part of a job's identity. Any other may differ in a repeated submission, as a trace's id does."""
_KEY_PARAMETER = re.compile(r"(x[-_]?)?api[-_]?key|access[-_]?token", re.IGNORECASE)
_BOUNDARY = re.compile(r"""^\s*multipart/.*?boundary="?([^";]+)""", re.IGNORECASE)


def kept_headers(request: web.Request, names: tuple[str, ...]) -> dict[str, str]:
    """Return those of these headers that a request has. Raise `ApiError` if one could not be sent again."""
    headers = {name: request.headers[name] for name in names if name in request.headers}
    if unreadable := [name for name, value in headers.items() if not is_text(value)]:
        raise invalid(f"The header {unreadable[0]} is not UTF-8 text.")
    return headers


def origin_of(request: web.Request) -> str:
    """Return the scheme and host that the client used, from which a server builds its links; empty if unknown."""
    host = request.headers.get("Host", "")
    is_https = request.headers.get("X-Forwarded-Proto", "").lower().startswith("https")
    scheme = "https" if is_https else "http"
    return f"{scheme}://{host}" if host and host.isascii() and host.isprintable() else ""


def client_of(request: web.Request) -> dict[str, str]:
    """Return the headers that lead a job to its client's server. Of the cookies, these are only the gateway's own."""
    # Envoy puts the client's address last. Any entry before that is the client's own claim.
    address = ",".join(request.headers.getall(FORWARDED_FOR, ())).rpartition(",")[2].strip()
    cookies = "; ".join(AFFINITY_COOKIE.findall(";".join(request.headers.getall("cookie", ()))))
    headers = {FORWARDED_FOR: address, "cookie": cookies, **kept_headers(request, (SESSION_HEADER,))}
    return {name: value for name, value in headers.items() if value}


def check_header_size(target: str, headers: Mapping[str, str]) -> None:
    """Raise `ApiError` if Envoy would refuse every attempt of a job with this path and these stored headers."""
    size_bytes = sum(len(text.encode(errors="replace")) for text in (target, *headers, *headers.values()))
    if len(headers) > MAX_HEADERS or size_bytes > MAX_HEADER_BYTES:
        message = (
            f"A job may store {MAX_HEADERS} headers, of {MAX_HEADER_BYTES >> 10} KiB with its path. "
            f"This one has {len(headers)}, of {size_bytes:,} bytes."
        )
        raise ApiError(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, "headers_too_large", message)


def stalled() -> ApiError:
    """Build the error for an upload that has stopped."""
    return ApiError(HTTPStatus.REQUEST_TIMEOUT, "timeout", f"The upload stalled for {STALL_SECONDS:g} s.")


class Submissions:
    """Reads the requests that are to become jobs, within a shared limit on memory."""

    def __init__(self, options: JobOptions) -> None:
        self._header_names = (*KEPT_HEADERS, *options.kept_headers)
        self._bodies: dict[int, bytearray] = {}

    @contextmanager
    def buffer(self) -> Iterator[bytearray]:
        """Yield a buffer that counts towards the limit until the job is stored."""
        body = bytearray()
        self._bodies[id(body)] = body
        try:
            yield body
        finally:
            del self._bodies[id(body)]

    async def read(self, request: web.Request, body: bytearray, webhook: str) -> StoredRequest:
        """Read a request into a buffer. Raise `ApiError` if it cannot be stored."""
        if any(map(_KEY_PARAMETER.fullmatch, request.query)):
            message = "The query holds an API key, and a job never stores one. Use --server-keys-file."
            raise invalid(message, "server_key_required")
        headers = kept_headers(request, self._header_names)
        own = split_own_headers(request.headers.items(), self._header_names)
        client = own.kept | client_of(request)
        check_header_size(request.raw_path, client | headers)
        while max(len(body), request.content_length or 0) <= MAX_BODY_BYTES:
            try:
                async with asyncio.timeout(STALL_SECONDS):
                    chunk = await request.content.readany()
            except TimeoutError:
                raise stalled() from None
            if not chunk:
                stored = StoredRequest(
                    request.raw_path,
                    headers,
                    bytes(body),
                    webhook,
                    origin_of(request),
                    client=client,
                    dropped_headers=own.dropped,
                )
                return _with_stable_boundary(stored)
            body += chunk
            if sum(map(len, self._bodies.values())) > MAX_UPLOADING_BYTES:
                raise full("The gateway has no memory for another upload now.", 1)
        raise too_large(f"A job's body may have at most {MAX_BODY_BYTES >> 20} MiB.")


def _with_stable_boundary(request: StoredRequest) -> StoredRequest:
    """Replace a form's random boundary by one derived from its parts, so that a repeated upload is the same job."""
    content_type = request.headers.get("content-type", "")
    match = _BOUNDARY.match(content_type)
    if match is None or "content-encoding" in request.headers:
        return request
    parts = (b"\r\n" + request.body).split(b"\r\n--" + match[1].strip().encode())
    if len(parts) == 1:
        return request
    boundary = sha256(b"".join(parts)).hexdigest()[:32]
    body = f"\r\n--{boundary}".encode().join(parts)[2:]
    content_type = f"{content_type[: match.start(1)]}{boundary}{content_type[match.end(1) :]}"
    return replace(request, headers={**request.headers, "content-type": content_type}, body=body)
