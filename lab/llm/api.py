"""vLLM's HTTP API in front of the simulated model server."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from http import HTTPStatus

from lab.llm.prompts import BLOCK_WORDS, MODEL
from lab.sim.metrics import format_vllm_metrics
from lab.sim.profile import ServerProfile
from lab.sim.server import Request, Server

CHAT_PATH = "/v1/chat/completions"
STATIC_PAGES = {
    "/health": {},
    "/version": {"version": "0.32.0"},
    "/v1/models": {
        "object": "list",
        "data": [{"id": MODEL, "object": "model", "owned_by": "vllm", "root": MODEL, "max_model_len": 262_144}],
    },
}
CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
CHUNKED = re.compile(rb"\r\ntransfer-encoding: *chunked", re.IGNORECASE)


class ResponseStream:
    """A streamed chat response of two events, for the first and the last token."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self._writer = writer
        # vLLM sends the headers before the engine has seen the request.
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n")

    def send_first_token(self) -> None:
        """Send the first event."""
        self._write_chunk(_token_event(None))

    def finish(self) -> None:
        """Send the last event and end the response."""
        self._write_chunk(_token_event("length") + b"data: [DONE]\n\n", b"0\r\n\r\n")

    def _write_chunk(self, data: bytes, trailer: bytes = b"") -> None:
        if not self._writer.is_closing():
            self._writer.write(b"%x\r\n%s\r\n%s" % (len(data), data, trailer))


class ApiServer:
    """One simulated server on a loopback port. A subclass extends `respond` to accept chat requests.

    Args:
        profile: the server's performance.
        speedup: simulated seconds per real second. Metrics report real seconds.
        engine_type: the class of the simulation.
        ranks: the number of data-parallel ranks, each of which is an engine with its own queue and cache.

    Attributes:
        engine: the simulation. Its owner submits requests and advances its clock.
        engines: the simulations of all ranks, beginning with `engine`.
    """

    def __init__(
        self, profile: ServerProfile, speedup: float = 1.0, engine_type: type[Server] = Server, ranks: int = 1
    ) -> None:
        self._speedup = speedup
        self._started_at = time.time()
        self._streams: dict[int, ResponseStream] = {}
        self._connections: set[asyncio.Task[None]] = set()
        self.engines = [
            engine_type(profile, on_first_token=self._on_first_token, on_finish=self._on_finish) for _ in range(ranks)
        ]
        self.engine = self.engines[0]
        self.on_finish: Callable[[Request], None] = lambda _: None
        self.url = ""

    async def listen(self, host: str = "127.0.0.1", port: int = 0) -> None:
        """Start serving, by default on a free port, until the event loop closes."""
        self._listener = await asyncio.start_server(self._accept, host, port, backlog=1024, limit=2**20)
        self.url = f"http://{host}:{self._listener.sockets[0].getsockname()[1]}"

    def generate(self, request: Request, stream: ResponseStream, rank: int = 0) -> None:
        """Submit a request to an engine, and stream its response as the engine advances."""
        self._streams[id(request)] = stream
        self.engines[rank].submit(request)

    def handle(self, head: bytes, body: bytes, writer: asyncio.StreamWriter) -> None:
        """Answer a request by its path. A subclass that needs the headers extends this instead of `respond`."""
        self.respond(head.split(b" ", 2)[1].partition(b"?")[0].decode(), body, writer)

    def respond(self, path: str, body: bytes, writer: asyncio.StreamWriter) -> None:  # noqa: ARG002 - for subclasses
        """Answer a request for the metrics or a static page."""
        if path == "/metrics":
            write_response(writer, self._format_metrics().encode(), content_type="text/plain; version=0.0.4")
        elif path in STATIC_PAGES:
            write_response(writer, json.dumps(STATIC_PAGES[path]).encode())
        else:
            write_response(writer, b'{"detail": "Not Found"}', HTTPStatus.NOT_FOUND)

    def _on_first_token(self, request: Request) -> None:
        self._streams[id(request)].send_first_token()

    def _on_finish(self, request: Request) -> None:
        self._streams.pop(id(request)).finish()
        self.on_finish(request)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Python 3.11 logs a traceback for a task of its own that is cancelled before it starts.
        connection = asyncio.create_task(self._serve_connection(reader, writer))
        self._connections.add(connection)
        connection.add_done_callback(self._connections.discard)

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                self.handle(*await _read_request(reader), writer)
        writer.close()

    def _format_metrics(self) -> str:
        lines: list[str] = []
        for rank, engine in enumerate(self.engines):
            metrics = engine.scrape()
            if metrics.cache is not None:
                # A router takes each word of a prompt for one token. As in vLLM, each rank reports the blocks of all.
                blocks = metrics.cache.blocks * len(self.engines)
                metrics = replace(metrics, cache=replace(metrics.cache, block_tokens=BLOCK_WORDS, blocks=blocks))
            series = format_vllm_metrics(metrics, f'engine="{rank}",model_name="{MODEL}"', self._speedup)
            lines += [line for _, line in series]
        chat_requests = f'http_requests_total{{handler="{CHAT_PATH}",method="POST"'
        lines.append(f'{chat_requests},status="2xx"}} {sum(engine.finished for engine in self.engines)}')
        if rejected := sum(engine.rejected for engine in self.engines):
            lines.append(f'{chat_requests},status="5xx"}} {rejected}')
        lines.append(f"process_start_time_seconds {self._started_at}")
        return "\n".join(lines) + "\n"


@lru_cache(maxsize=2)
def _token_event(finish_reason: str | None) -> bytes:
    choice = {"index": 0, "delta": {"content": "abc "}, "finish_reason": finish_reason}
    event = {"id": "chat", "object": "chat.completion.chunk", "created": 1, "model": MODEL, "choices": [choice]}
    return f"data: {json.dumps(event)}\n\n".encode()


async def _read_request(reader: asyncio.StreamReader) -> tuple[bytes, bytes]:
    """Read an HTTP/1.1 request, and return its head and body."""
    head = await reader.readuntil(b"\r\n\r\n")
    if length := CONTENT_LENGTH.search(head):
        return head, await reader.readexactly(int(length[1]))
    chunks = []
    if CHUNKED.search(head):
        while size := int(await reader.readline(), 16):
            chunks.append((await reader.readexactly(size + 2))[:-2])
        await reader.readline()
    return head, b"".join(chunks)


def write_response(
    writer: asyncio.StreamWriter,
    body: bytes,
    status: HTTPStatus = HTTPStatus.OK,
    content_type: str = "application/json",
) -> None:
    """Write a whole response."""
    head = f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {content_type}\r\nContent-Length: {len(body)}"
    writer.write(f"{head}\r\n\r\n".encode() + body)
