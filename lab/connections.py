"""A minimal HTTP/1.1 client, so that the load generator uses less CPU than the system that it measures."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from urllib.parse import urlsplit


class Client:
    """A pool of keep-alive HTTP/1.1 connections, one per concurrent request."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._idle: dict[str, list[tuple[asyncio.StreamReader, asyncio.StreamWriter]]] = {}

    async def post(self, endpoint: str, body: bytes, first: Callable[[], object] = lambda: None) -> int:
        """Send a POST request, read the whole response, and return its status code."""
        return (await self.ask(endpoint, body, first))[0]

    async def ask(self, endpoint: str, body: bytes, first: Callable[[], object] = lambda: None) -> tuple[int, str]:
        """Send a POST request and return its status code and `X-Served-By` header (empty if absent).

        Args:
            endpoint: `http://host:port`.
            body: JSON.
            first: called when the first chunk of a streamed response arrives.

        Raises:
            OSError, EOFError: the connection failed.
        """
        idle = self._idle.setdefault(endpoint, [])
        while idle and idle[-1][0].at_eof():
            idle.pop()[1].close()
        parts = urlsplit(endpoint)
        reader, writer = idle.pop() if idle else await asyncio.open_connection(parts.hostname, parts.port)
        try:
            head = f"POST {self._path} HTTP/1.1\r\nHost: {parts.netloc}\r\nContent-Type: application/json\r\n"
            writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
            answer = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").lower()
            length = answer.partition("content-length:")[2].partition("\r\n")[0]
            if length:
                await reader.readexactly(int(length))
            else:
                await _chunks(reader, first)
        except BaseException:
            writer.close()
            raise
        if "\r\nconnection: close\r\n" in answer:
            writer.close()
        else:
            idle.append((reader, writer))
        return int(answer.split(" ", 2)[1]), answer.partition("\r\nx-served-by: ")[2].partition("\r\n")[0]

    def close(self) -> None:
        """Close the idle connections."""
        for _, writer in itertools.chain.from_iterable(self._idle.values()):
            writer.close()
        self._idle.clear()


async def _chunks(reader: asyncio.StreamReader, first: Callable[[], object]) -> None:
    """Read and discard a chunked response body, calling back after the first chunk."""
    for number in itertools.count():
        length = int(await reader.readuntil(b"\r\n"), 16)
        await reader.readexactly(length + 2)
        if number == 0:
            first()
        if length == 0:
            return
