"""The HTTP/1.1 client for all of the gateway's own calls to servers.

It uses no proxy and follows no `Location`, which could send a key elsewhere. It runs on the event loop, because threads
would cost more than parsing.
"""

import asyncio
import os
import re
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, suppress
from http import HTTPStatus
from string import punctuation
from typing import NamedTuple
from urllib.parse import quote

from trimtab_gateway.pool.upstream import TLS_CONNECT_SECONDS, Upstream, tls_context
from trimtab_gateway.runtime.lag import timeout_without_lag

TIMEOUT_SECONDS = 3.0
"""Default time for a whole response. A later one would no longer describe the server's load."""
NEXT_ADDRESS_SECONDS = 1.0
"""Time to connect while a server has another address. Less skips a dead one sooner, but also a distant one."""
MAX_BODY_BYTES = 4 << 20
"""vLLM's metrics have 50 kB for each rank. A larger default lets one faulty server block the event loop for longer."""
TIMED_OUT = "no answer within"
"""How the error of a call that has run out of time begins."""
_PROTOCOL = b"HTTP/1."
_VERSION_AND_STATUS = re.compile(r"([01]) (\d{3})")


class ClientError(Exception):
    """A call has failed. The message says why."""


class NoAnswer(ClientError):
    """The server cannot be reached or verified, or is too slow."""


class NotHttp(ClientError):
    """The server speaks another protocol, such as gRPC."""


class TooLarge(ClientError):
    """The body exceeds the limit."""


class Response(NamedTuple):
    """A response, with the names of its headers in lower case. A truncated body has exactly the allowed size.

    Attributes:
        header_lines: the same headers in their order, with each value of a repeated one.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes
    is_truncated: bool = False
    header_lines: Sequence[tuple[str, str]] = ()


class Connection:
    """A keep-alive connection to one server, which is opened on demand. Calls must not overlap."""

    def __init__(
        self, upstream: Upstream, timeout_seconds: float = TIMEOUT_SECONDS, max_bytes: int = MAX_BODY_BYTES
    ) -> None:
        self._upstream = upstream
        self.timeout_seconds = timeout_seconds
        self._max_bytes = max_bytes
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self.has_connected = False

    async def open(self) -> None:
        """Connect and verify the certificate, without sending a request. May raise `NoAnswer`."""
        async with _deadline(self._allowed_seconds()):
            await self._connect()

    async def request(
        self, method: str, target: str, body: bytes = b"", headers: Mapping[str, str] | None = None
    ) -> Response:
        """Send a request for a path and query below the server's base path. May raise `ClientError`."""
        message = _format_head(self._upstream, method, target, len(body), headers or {}) + body
        async with _deadline(self._allowed_seconds()):
            if self._streams is not None and method == "GET":
                with suppress(ConnectionError, asyncio.IncompleteReadError):  # it was closed while idle
                    return await self._exchange(method, message)
            return await self._exchange(method, message)

    def close(self) -> None:
        """Close the connection. The next call opens another."""
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None

    def _allowed_seconds(self) -> float:
        """Return the time for the next call. With a TLS handshake, it has at least as long as Envoy waits for one."""
        needs_handshake = bool(self._upstream.server_name) and self._streams is None
        return max(self.timeout_seconds, TLS_CONNECT_SECONDS) if needs_handshake else self.timeout_seconds

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Return the open connection, or a new one."""
        if self._streams is None or self._streams[1].is_closing() or self._streams[0].at_eof():
            self.close()
            self._streams = await _open_first(self._upstream)
            self.has_connected = True
        return self._streams

    async def _exchange(self, method: str, message: bytes) -> Response:
        """Send one request and read its response. The connection is kept only if that is complete."""
        reader, writer = await self._connect()
        is_reusable = False
        try:
            writer.write(message)
            status, lines = await _read_head(reader)
            while status < HTTPStatus.OK:
                status, lines = await _read_head(reader)
            headers = dict(lines)
            has_body = method != "HEAD" and status not in (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED)
            body = await _read_body(reader, headers, self._max_bytes + 1) if has_body and self._max_bytes else b""
            is_truncated = len(body) > self._max_bytes or not self._max_bytes
            is_reusable = not is_truncated and headers.get("connection", "").lower() != "close"
            return Response(status, headers, body[: self._max_bytes], is_truncated, lines)
        finally:
            if not is_reusable:
                self.close()


class Page:
    """One page of a server, which can be read again and again over the same connection."""

    def __init__(self, upstream: Upstream, path: str, timeout_seconds: float = TIMEOUT_SECONDS) -> None:
        self._connection = Connection(upstream, timeout_seconds)
        self._path = path

    async def get(self, api_key: str) -> Response:
        """Return the response. After a redirect, as from an app mounted in FastAPI, toggle the trailing slash."""
        response = await self._connection.request("GET", self._path, headers=bearer(api_key))
        if HTTPStatus.MULTIPLE_CHOICES <= response.status < HTTPStatus.BAD_REQUEST:
            self._path = self._path.removesuffix("/") if self._path.endswith("/") else f"{self._path}/"
            response = await self._connection.request("GET", self._path, headers=bearer(api_key))
        return response

    async def fetch(self, api_key: str) -> bytes:
        """Return the whole page, or raise `ClientError`."""
        response = await self.get(api_key)
        if response.status != HTTPStatus.OK:
            raise ClientError(f"status {response.status}")
        if response.is_truncated:
            raise TooLarge(f"the page is larger than {MAX_BODY_BYTES >> 20} MiB")
        return response.body

    def close(self) -> None:
        """Close the connection. The next call opens another."""
        self._connection.close()


async def request(
    upstream: Upstream,
    method: str,
    target: str,
    *,
    body: bytes = b"",
    headers: Mapping[str, str] | None = None,
    timeout_seconds: float = TIMEOUT_SECONDS,
) -> Response:
    """Send one request on its own connection. The server's own key replaces any other. May raise `ClientError`."""
    with closing(Connection(upstream, timeout_seconds)) as connection:
        return await connection.request(method, target, body, headers)


def server_key_header(key: str) -> dict[str, str]:
    """Return the header for a key of `--server-keys-file`: a bearer token, unless it is `X-Api-Key:KEY`."""
    name, colon, value = key.partition(":")
    return {"X-Api-Key": value} if colon and name.lower() == "x-api-key" else bearer(key)


def bearer(api_key: str) -> dict[str, str]:
    """Return the header for an API key, or none for an empty one."""
    return {"Authorization": f"Bearer {api_key}"} if api_key else {}


@asynccontextmanager
async def _deadline(seconds: float) -> AsyncIterator[None]:
    """Limit the time of a call, and translate its errors to `ClientError`."""
    try:
        async with timeout_without_lag(seconds):
            yield
    except TimeoutError:
        raise NoAnswer(f"{TIMED_OUT} {seconds:g} s") from None
    except asyncio.IncompleteReadError:
        raise NoAnswer("connection closed without an answer") from None
    except ssl.SSLCertVerificationError as error:
        cause = error.verify_message.removesuffix(".")
        raise NoAnswer(f"certificate rejected: {cause}; check the server's name and --server-ca-file") from error
    except ssl.SSLError as error:
        raise NoAnswer(f"TLS failed: {error.reason}; check that the port speaks HTTPS") from error
    except OSError as error:
        raise NoAnswer(os.strerror(error.errno) if error.errno else str(error) or "connection closed") from error
    except (ValueError, asyncio.LimitOverrunError) as error:
        raise ClientError("invalid HTTP response") from error


async def _open_first(upstream: Upstream) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the first of a server's addresses that works. If none does, raise the first one's error."""
    if upstream.address.startswith("/"):
        return await asyncio.open_unix_connection(upstream.address)
    context = tls_context(upstream.credentials.trusted_cas) if upstream.server_name else None
    server_name = upstream.server_name or None
    addresses = upstream.real_addresses or (upstream.address,)
    errors = []
    for address in addresses:
        host, _, port = address.rpartition(":")
        try:
            async with timeout_without_lag(None if address == addresses[-1] else NEXT_ADDRESS_SECONDS):
                return await asyncio.open_connection(
                    host.strip("[]"), int(port), ssl=context, server_hostname=server_name
                )
        except OSError as error:
            errors.append(error)
    raise errors[0]


def _format_head(upstream: Upstream, method: str, target: str, body_bytes: int, headers: Mapping[str, str]) -> bytes:
    """Serialize a request's line and headers. Raise `ClientError` if it cannot be sent."""
    if not upstream.address:
        raise NoAnswer("no address")
    fields = {name.title(): value for name, value in headers.items()} | server_key_header(upstream.api_key)
    fields.setdefault("Host", upstream.authority or upstream.address)
    fields.setdefault("User-Agent", "trimtab")  # some ingresses refuse a request without one
    if body_bytes or method not in ("GET", "HEAD"):
        fields["Content-Length"] = str(body_bytes)
    lines = [f"{method} {upstream.base_path}{quote(target, punctuation)} HTTP/1.1", *map(": ".join, fields.items())]
    if any("\r" in line or "\n" in line for line in lines):
        raise ClientError("a header contains a line break")
    return "\r\n".join([*lines, "", ""]).encode("latin-1", "replace")


async def _read_head(reader: asyncio.StreamReader) -> tuple[int, list[tuple[str, str]]]:
    """Return a response's status and headers."""
    if await reader.readexactly(len(_PROTOCOL)) != _PROTOCOL:
        raise NotHttp("invalid HTTP response")
    first_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
    match = _VERSION_AND_STATUS.match(first_line)
    if match is None:
        raise ValueError(first_line)
    headers = [(name.lower(), value.strip()) for name, _, value in (line.partition(":") for line in lines if line)]
    if match[1] == "0":
        headers.insert(0, ("connection", "close"))  # the default of HTTP/1.0
    return int(match[2]), headers


async def _read_body(reader: asyncio.StreamReader, headers: Mapping[str, str], max_bytes: int) -> bytes:
    """Read up to `max_bytes` of a body that has chunks or a length, or ends with the connection."""
    if headers.get("transfer-encoding", "").lower() == "chunked":
        return await _read_chunks(reader, max_bytes)
    if "content-length" in headers:
        return await reader.readexactly(min(int(headers["content-length"]), max_bytes))
    try:
        return await reader.readexactly(max_bytes)
    except asyncio.IncompleteReadError as end:
        return end.partial


async def _read_chunks(reader: asyncio.StreamReader, max_bytes: int) -> bytes:
    """Read up to `max_bytes` of a chunked body, and skip its trailers."""
    body = bytearray()
    while size_bytes := int((await reader.readuntil(b"\r\n")).partition(b";")[0], 16):
        body += await reader.readexactly(min(size_bytes, max_bytes - len(body)))
        if len(body) == max_bytes:
            return bytes(body)
        await reader.readuntil(b"\r\n")
    while await reader.readuntil(b"\r\n") != b"\r\n":
        pass
    return bytes(body)
