"""Servers that look like vLLM, but sleep instead of computing, which leaves the CPU to clients and routers."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress

MODEL = "tiny"
SLOTS = 48
TOKEN_SECONDS = 0.02
_LENGTH = re.compile(rb"content-length: *(\d+)", re.IGNORECASE)
_LIVE_METRICS = (
    b"num_requests_running",
    b"num_requests_waiting",
    b"inter_token_latency_seconds_count",
)
SMALL_PAGE = b"".join(b'vllm:%s{engine="0"} 0\n' % name for name in _LIVE_METRICS)


class SleepingServer:
    """Runs `SLOTS` chats at once, and serves a page of metrics into which it writes its load."""

    def __init__(self, page: bytes) -> None:
        live_series = rb"(?m)^(vllm:(%s)\{.*\}) \S+$" % b"|".join(_LIVE_METRICS)
        self._template = re.sub(live_series, rb"\1 %(\2)d", page.replace(b"%", b"%%"))
        self._slots = asyncio.Semaphore(SLOTS)
        self.url = ""
        self.in_flight = self.readings = 0

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the requests of one connection."""
        with closing(writer), suppress(asyncio.IncompleteReadError, asyncio.CancelledError, ConnectionError):
            while head := await reader.readuntil(b"\r\n\r\n"):
                length = _LENGTH.search(head)
                body = await reader.readexactly(int(length[1]) if length else 0)
                if head.startswith(b"POST /tokenize"):
                    writer.write(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
                elif body:
                    await self._chat(json.loads(body), writer)
                elif head.startswith(b"GET /metrics"):
                    _respond(writer, self._read_metrics(), "text/plain")
                else:
                    _respond(writer, json.dumps({"data": [{"id": MODEL, "owned_by": "vllm"}]}).encode())

    def _read_metrics(self) -> bytes:
        self.readings += 1
        running = min(self.in_flight, SLOTS)
        values = (running, self.in_flight - running, time.monotonic() / TOKEN_SECONDS)
        return self._template % dict(zip(_LIVE_METRICS, values, strict=True))

    async def _chat(self, request: dict, writer: asyncio.StreamWriter) -> None:
        tokens = request.get("max_completion_tokens") or request["max_tokens"]
        message = {"role": "assistant", "content": "word "}
        chunk = {"object": "chat.completion.chunk", "choices": [{"index": 0, "delta": message}]}
        event = f"data: {json.dumps(chunk)}\n\n".encode()
        self.in_flight += 1
        async with self._slots:
            if request.get("stream"):
                writer.write(
                    b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
                )
                writer.write(_chunked(event))
            await asyncio.sleep(tokens * TOKEN_SECONDS)
        self.in_flight -= 1
        if request.get("stream"):
            writer.write(_chunked(event + b"data: [DONE]\n\n") + _chunked(b""))
        else:
            _respond(writer, json.dumps({"choices": [{"index": 0, "message": message}]}).encode())


def _chunked(data: bytes) -> bytes:
    return b"%x\r\n%s\r\n" % (len(data), data)


def _respond(writer: asyncio.StreamWriter, body: bytes, content_type: str = "application/json") -> None:
    head = f"HTTP/1.1 200 OK\r\nContent-Type: {content_type}\r\nContent-Length: {len(body)}\r\n\r\n"
    writer.write(head.encode() + body)


@asynccontextmanager
async def sleeping_servers(count: int, page: bytes = SMALL_PAGE) -> AsyncIterator[list[SleepingServer]]:
    """Run servers on free loopback ports."""
    servers = [SleepingServer(page) for _ in range(count)]
    async with AsyncExitStack() as stack:
        for server in servers:
            listener = await asyncio.start_server(server.handle, "127.0.0.1", 0, backlog=4096)
            stack.callback(listener.close)
            server.url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        yield servers
