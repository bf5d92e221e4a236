"""A minimal HTTP/1.1 client for polling. It runs on the event loop, because threads would cost more than parsing."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Mapping
from http import HTTPStatus

TIMEOUT_SECONDS = 3.0
"""Time for a whole page. A later one would no longer describe the server's load."""
MAX_PAGE_BYTES = 4 << 20
"""vLLM's page has 50 kB for each rank. A larger limit lets one faulty server block the event loop for longer."""
_STATUS_LINE = re.compile(r"HTTP/1\.([01]) (\d{3})")


class PageError(Exception):
    """The server has answered, but not with the page."""


class PageTooLarge(PageError):
    """The page exceeds `MAX_PAGE_BYTES`."""


class NoAnswer(PageError):
    """The server cannot be reached, or is too slow."""


class PageClient:
    """Reads one page from an IP:PORT again and again, over a keep-alive connection. Calls must not overlap."""

    def __init__(self, address: str, path: str) -> None:
        self._address = address
        self._path = path
        self._connection: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def fetch(self, api_key: str) -> bytes:
        """Return the page, or raise `PageError`."""
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                status, body = await self._get(api_key)
                if HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.BAD_REQUEST:
                    # Only the trailing slash is tried. Following Location could send the key to another host.
                    self._path = self._path.removesuffix("/") if self._path.endswith("/") else f"{self._path}/"
                    status, body = await self._get(api_key)
        except TimeoutError:
            raise NoAnswer(f"no answer within {TIMEOUT_SECONDS:g} s") from None
        except asyncio.IncompleteReadError:
            raise NoAnswer("connection closed without a complete answer") from None
        except OSError as error:
            raise NoAnswer(os.strerror(error.errno) if error.errno else str(error)) from error
        except (ValueError, asyncio.LimitOverrunError) as error:
            raise PageError("invalid HTTP response") from error
        if status != HTTPStatus.OK:
            raise PageError(f"status {status}")
        return body

    def close(self) -> None:
        """Close the connection. The next call opens another."""
        if self._connection is not None:
            self._connection[1].close()
            self._connection = None

    async def _get(self, api_key: str) -> tuple[int, bytes]:
        """Return a response's status and body, from a new connection if the server has closed the idle one."""
        was_idle = self._connection is not None
        try:
            return await self._exchange(api_key)
        except (ConnectionError, asyncio.IncompleteReadError):
            if not was_idle:
                raise
        return await self._exchange(api_key)

    async def _exchange(self, api_key: str) -> tuple[int, bytes]:
        """Send one request and read its response. The connection is kept only if that is complete."""
        if self._connection is None or self._connection[1].is_closing():
            host, _, port = self._address.rpartition(":")
            self._connection = await asyncio.open_connection(host.strip("[]"), int(port))
        reader, writer = self._connection
        authorization = f"Authorization: Bearer {api_key}\r\n" if api_key else ""
        is_reusable = False
        try:
            writer.write(f"GET {self._path} HTTP/1.1\r\nHost: {self._address}\r\n{authorization}\r\n".encode())
            status, headers = _parse_head(await reader.readuntil(b"\r\n\r\n"))
            body = await _read_body(reader, headers)
            is_reusable = headers.get("connection") != "close"
            return status, body
        finally:
            if not is_reusable:
                self.close()


def _parse_head(head: bytes) -> tuple[int, dict[str, str]]:
    """Return a response's status, and its headers in lower case. Raise `ValueError` if it is not HTTP/1."""
    first_line, *lines = head.decode("latin-1").split("\r\n")
    match = _STATUS_LINE.match(first_line)
    if match is None:
        raise ValueError(first_line)
    headers = {name: value.strip() for name, _, value in (line.lower().partition(":") for line in lines)}
    if match[1] == "0":
        headers.setdefault("connection", "close")
    return int(match[2]), headers


async def _read_body(reader: asyncio.StreamReader, headers: Mapping[str, str]) -> bytes:
    """Read a body that has chunks or a length, or ends with the connection."""
    if headers.get("transfer-encoding") == "chunked":
        return await _read_chunks(reader)
    if "content-length" in headers:
        size_bytes = int(headers["content-length"])
        _check_size(size_bytes)
        return await reader.readexactly(size_bytes)
    body = bytearray()
    while part := await reader.read(MAX_PAGE_BYTES):
        body += part
        _check_size(len(body))
    return bytes(body)


async def _read_chunks(reader: asyncio.StreamReader) -> bytes:
    """Read a chunked body, and skip its trailers."""
    body = bytearray()
    while size_bytes := int((await reader.readuntil(b"\r\n")).partition(b";")[0], 16):
        _check_size(len(body) + size_bytes)
        body += await reader.readexactly(size_bytes)
        await reader.readuntil(b"\r\n")
    while await reader.readuntil(b"\r\n") != b"\r\n":
        pass
    return bytes(body)


def _check_size(size_bytes: int) -> None:
    """Raise `PageTooLarge` for a body of this size if it exceeds the limit."""
    if size_bytes > MAX_PAGE_BYTES:
        raise PageTooLarge(f"the page is larger than {MAX_PAGE_BYTES >> 20} MiB")
