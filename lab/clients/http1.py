"""A minimal HTTP/1.1 client, so that the load generator uses less CPU than the system that it measures."""

import asyncio
import itertools
from collections.abc import Callable, Iterable
from typing import NamedTuple
from urllib.parse import urlsplit


class Response(NamedTuple):
    """A response's status code, its status line and headers in lower case, and its body."""

    status: int
    text: str
    body: bytes

    def header(self, name: str) -> str:
        """Return the value of the header with this lower-case name, or an empty string."""
        return self.text.partition(f"\r\n{name}: ")[2].partition("\r\n")[0]


class Client:
    """A pool of keep-alive HTTP/1.1 connections, one per concurrent request. `path` is the default for requests."""

    def __init__(self, path: str = "/") -> None:
        self._path = path
        self._idle: dict[str, list[tuple[asyncio.StreamReader, asyncio.StreamWriter]]] = {}

    async def post(self, endpoint: str, body: bytes, on_first_chunk: Callable[[], object] = lambda: None) -> int:
        """Send a POST request, read the whole response, and return its status code."""
        return (await self.request(endpoint, body, on_first_chunk)).status

    async def request(
        self,
        endpoint: str,
        body: bytes,
        on_first_chunk: Callable[[], object] = lambda: None,
        headers: Iterable[tuple[str, str]] = (),
        *,
        method: str = "POST",
        path: str | None = None,
    ) -> Response:
        """Send a request once, and read the whole response.

        Args:
            endpoint: `http://host:port`.
            body: JSON.
            on_first_chunk: called when the first chunk of a streamed response arrives.
            headers: further request headers, as names and values.

        Raises:
            OSError, EOFError: the connection failed.
        """
        idle = self._idle.setdefault(endpoint, [])
        while idle and (idle[-1][0].at_eof() or idle[-1][1].is_closing()):
            idle.pop()[1].close()
        parts = urlsplit(endpoint)
        reader, writer = idle.pop() if idle else await asyncio.open_connection(parts.hostname, parts.port)
        try:
            head = f"{method} {path or self._path} HTTP/1.1\r\nHost: {parts.netloc}\r\n"
            head += "Content-Type: application/json\r\n"
            if headers:
                head += "".join(f"{name}: {value}\r\n" for name, value in headers)
            writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
            response_head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").lower()
            length = response_head.partition("content-length:")[2].partition("\r\n")[0]
            content = b""
            if length:
                content = await reader.readexactly(int(length))
            elif "\r\ntransfer-encoding: chunked" in response_head:
                content = await _read_chunked_body(reader, on_first_chunk)
        except BaseException:
            writer.close()
            raise
        if "\r\nconnection: close\r\n" in response_head:
            writer.close()
        else:
            idle.append((reader, writer))
        return Response(int(response_head.split(" ", 2)[1]), response_head, content)

    def close(self) -> None:
        """Close the idle connections."""
        for _, writer in itertools.chain.from_iterable(self._idle.values()):
            writer.close()
        self._idle.clear()


async def _read_chunked_body(reader: asyncio.StreamReader, on_first_chunk: Callable[[], object]) -> bytes:
    """Read a chunked response body, calling back after the first chunk."""
    chunks = []
    while True:
        length = int(await reader.readuntil(b"\r\n"), 16)
        chunks.append((await reader.readexactly(length + 2))[:length])
        if len(chunks) == 1:
            on_first_chunk()
        if length == 0:
            return b"".join(chunks)
