"""vLLM's HTTP API in front of the simulated model server, with every route that one of the routers needs."""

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

from bench.llm_routing.prompts import BLOCK_TOKENS, MODEL, TOKENS_PER_WORD, tokenize
from lab.sim.metrics import format_vllm_metrics
from lab.sim.profile import ServerProfile
from lab.sim.server import Request, Server

FLEET_SIZE = 8
CHAT_PATH = "/v1/chat/completions"
PROFILE = ServerProfile(
    step_curve=((0, 0.019), (64, 0.0286)),
    input_tokens=1.0,  # only enables the prefill phase, because each request has its own length
    prefill_seconds_per_token=1 / 6000,
    max_batch_size=64,
    kv_cache_tokens=500_000,
    cache_block_tokens=BLOCK_TOKENS,
    ttft_slo_seconds=5.0,
    itl_slo_seconds=0.1,
)
STATIC_PAGES = {
    "/health": {},
    "/version": {"version": "0.32.0"},
    "/v1/models": {
        "object": "list",
        "data": [{"id": MODEL, "object": "model", "owned_by": "vllm", "root": MODEL, "max_model_len": 262_144}],
    },
}
REQUEST_ID = re.compile(rb'"seed": ?(\d+)')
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


class HttpServer:
    """One simulated server on a loopback port.

    Args:
        on_request: called with this server, the ID of a chat request and its response, which the callee must finish.
        speedup: simulated seconds per real second. Metrics report real seconds.
        engine_type: the class of the simulation.

    Attributes:
        engine: the simulation. Its owner submits requests and advances its clock.
        tokenize_calls: how often a router has asked for the tokens of a request.
    """

    def __init__(
        self,
        on_request: Callable[[HttpServer, int, ResponseStream], None],
        speedup: float = 1.0,
        engine_type: type[Server] = Server,
    ) -> None:
        self._on_request = on_request
        self._speedup = speedup
        self._started_at = time.time()
        self._streams: dict[int, ResponseStream] = {}
        self.engine = engine_type(PROFILE, on_first_token=self._on_first_token, on_finish=self._on_finish)
        self.on_finish: Callable[[Request], None] = lambda _: None
        self.tokenize_calls = 0
        self.url = ""

    async def listen(self) -> None:
        """Start serving on a free port, until the event loop closes."""
        self._listener = await asyncio.start_server(self._serve_connection, "127.0.0.1", 0, backlog=1024, limit=2**20)
        self.url = f"http://127.0.0.1:{self._listener.sockets[0].getsockname()[1]}"

    def generate(self, request: Request, stream: ResponseStream) -> None:
        """Submit a request to the engine, and stream its response as the engine advances."""
        self._streams[id(request)] = stream
        self.engine.submit(request)

    def _on_first_token(self, request: Request) -> None:
        self._streams[id(request)].send_first_token()

    def _on_finish(self, request: Request) -> None:
        self._streams.pop(id(request)).finish()
        self.on_finish(request)

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                self._respond(*await _read_request(reader), writer)
        writer.close()

    def _respond(self, path: str, body: bytes, writer: asyncio.StreamWriter) -> None:
        if path == CHAT_PATH and (request_id := REQUEST_ID.search(body)):
            self._on_request(self, int(request_id[1]), ResponseStream(writer))
        elif path == f"{CHAT_PATH}/render":
            self.tokenize_calls += 1
            _write_response(writer, _render(body))
        elif path == "/metrics":
            _write_response(writer, self._format_metrics().encode(), content_type="text/plain; version=0.0.4")
        elif path in STATIC_PAGES:
            _write_response(writer, json.dumps(STATIC_PAGES[path]).encode())
        else:
            _write_response(writer, b'{"detail": "Not Found"}', HTTPStatus.NOT_FOUND)

    def _format_metrics(self) -> str:
        metrics = self.engine.scrape()
        cache = replace(metrics.cache, block_tokens=BLOCK_TOKENS // TOKENS_PER_WORD)
        series = format_vllm_metrics(replace(metrics, cache=cache), f'engine="0",model_name="{MODEL}"', self._speedup)
        lines = [line for _, line in series]
        lines.append(f'http_requests_total{{handler="{CHAT_PATH}",method="POST",status="2xx"}} {metrics.finished}')
        lines.append(f"process_start_time_seconds {self._started_at}")
        return "\n".join(lines) + "\n"


@lru_cache(maxsize=2)
def _token_event(finish_reason: str | None) -> bytes:
    choice = {"index": 0, "delta": {"content": "abc "}, "finish_reason": finish_reason}
    event = {"id": "chat", "object": "chat.completion.chunk", "created": 1, "model": MODEL, "choices": [choice]}
    return f"data: {json.dumps(event)}\n\n".encode()


@lru_cache(maxsize=4)  # vllm-router sends each request to every server for this
def _render(body: bytes) -> bytes:
    return json.dumps({"model": MODEL, "token_ids": tokenize(body)}, separators=(",", ":")).encode()


async def _read_request(reader: asyncio.StreamReader) -> tuple[str, bytes]:
    """Read an HTTP/1.1 request, and return its path and body."""
    head = await reader.readuntil(b"\r\n\r\n")
    path = head.split(b" ", 2)[1].partition(b"?")[0].decode()
    if length := CONTENT_LENGTH.search(head):
        return path, await reader.readexactly(int(length[1]))
    chunks = []
    if CHUNKED.search(head):
        while size := int(await reader.readline(), 16):
            chunks.append((await reader.readexactly(size + 2))[:-2])
        await reader.readline()
    return path, b"".join(chunks)


def _write_response(
    writer: asyncio.StreamWriter,
    body: bytes,
    status: HTTPStatus = HTTPStatus.OK,
    content_type: str = "application/json",
) -> None:
    head = f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {content_type}\r\nContent-Length: {len(body)}"
    writer.write(f"{head}\r\n\r\n".encode() + body)
