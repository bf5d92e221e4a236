"""vLLM's HTTP API in front of the simulated model server."""

import asyncio
import json
import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from http import HTTPStatus

from lab.mocks.llm.prompts import MODEL
from lab.models.engine.engine import Engine, Request
from lab.models.engine.engine_profile import EngineProfile
from lab.models.servers.metrics import format_vllm_metrics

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
        self.writer = writer
        # vLLM sends the headers before the engine has seen the request.
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n")

    def send_first_token(self) -> None:
        """Send the first event."""
        self._write_chunk(_token_event(None))

    def finish(self) -> None:
        """Send the last event and end the response."""
        self._write_chunk(_token_event("length") + b"data: [DONE]\n\n", b"0\r\n\r\n")

    def _write_chunk(self, data: bytes, trailer: bytes = b"") -> None:
        if not self.writer.is_closing():
            self.writer.write(b"%x\r\n%s\r\n%s" % (len(data), data, trailer))


class WholeResponse(ResponseStream):
    """A response that is not streamed, so that not even its headers are sent before the last token."""

    def __init__(self, writer: asyncio.StreamWriter, output_tokens: int) -> None:
        self.writer = writer
        self._output_tokens = output_tokens

    def send_first_token(self) -> None:
        """Send nothing."""

    def finish(self) -> None:
        """Send the response."""
        choice = {"index": 0, "message": {"role": "assistant", "content": "abc"}, "finish_reason": "length"}
        usage = {"completion_tokens": self._output_tokens}
        body = {"id": "chat", "object": "chat.completion", "model": MODEL, "choices": [choice], "usage": usage}
        if not self.writer.is_closing():
            write_response(self.writer, json.dumps(body).encode())


class ApiServer:
    """One simulated server on a loopback port. A subclass extends `respond` to accept chat requests.

    Args:
        profile: the server's performance.
        speedup: simulated seconds per real second. Metrics report real seconds.
        ranks: the number of data-parallel ranks, each of which is an engine with its own queue and cache.

    Attributes:
        engine: the simulation. Its owner submits requests and advances its clock.
        engines: the simulations of all ranks, beginning with `engine`.
        advance: brings the engines up to the owner's clock.
        on_finish: called with each request that has finished, or whose client has disconnected.
        rejected: the chat requests that were answered with a server error.
    """

    def __init__(self, profile: EngineProfile, speedup: float = 1.0, ranks: int = 1) -> None:
        self._speedup = speedup
        self._started_at = time.time()
        self._generating: dict[asyncio.StreamWriter, tuple[Engine, Request]] = {}
        self._connections: set[asyncio.Task[None]] = set()
        self.engines = [Engine(profile) for _ in range(ranks)]
        self.engine = self.engines[0]
        self.on_finish: Callable[[Request], None] = lambda _: None
        self.advance: Callable[[], None] = lambda: None
        self.rejected = 0
        self.url = ""

    async def listen(self, host: str = "127.0.0.1", port: int = 0) -> None:
        """Start serving, by default on a free port, until the event loop closes."""
        self._listener = await asyncio.start_server(self._accept, host, port, backlog=1024, limit=2**20)
        self.url = f"http://{host}:{self._listener.sockets[0].getsockname()[1]}"

    def close(self) -> None:
        """Stop accepting connections."""
        self._listener.close()

    def generate(self, request: Request, stream: ResponseStream, rank: int = 0) -> None:
        """Submit a request to an engine, and stream its response as the engine advances."""
        self._generating[stream.writer] = (self.engines[rank], request)
        request.on_tokens = partial(self._on_tokens, request, stream)
        self.engines[rank].submit(request)

    def handle(self, head: bytes, body: bytes, writer: asyncio.StreamWriter) -> None:
        """Answer a request by its path. A subclass that needs the headers extends this instead of `respond`."""
        self.advance()
        self.respond(head.split(b" ", 2)[1].partition(b"?")[0].decode(), body, writer)

    def respond(self, path: str, body: bytes, writer: asyncio.StreamWriter) -> None:  # noqa: ARG002 - for subclasses
        """Answer a request for the metrics or a static page."""
        if path == "/metrics":
            write_response(writer, self._format_metrics().encode(), content_type="text/plain; version=0.0.4")
        elif path in STATIC_PAGES:
            write_response(writer, json.dumps(STATIC_PAGES[path]).encode())
        else:
            write_response(writer, b'{"detail": "Not Found"}', HTTPStatus.NOT_FOUND)

    def _on_tokens(self, request: Request, stream: ResponseStream, tokens: int) -> None:
        if tokens == 1:
            stream.send_first_token()
        if request.finished_at:
            self._generating.pop(stream.writer, None)
            stream.finish()
            self.on_finish(request)

    def _cancel_request(self, writer: asyncio.StreamWriter) -> None:
        """Abort the request of a closed connection, as vLLM does."""
        self.advance()
        if writer in self._generating:
            engine, request = self._generating.pop(writer)
            engine.cancel(request)
            self.on_finish(request)
            self.advance()  # the engine's next event is now earlier

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = asyncio.create_task(self._serve_connection(reader, writer))
        self._connections.add(connection)
        connection.add_done_callback(self._connections.discard)

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                self.handle(*await _read_request(reader), writer)
        writer.close()
        self._cancel_request(writer)

    def _format_metrics(self) -> str:
        lines: list[str] = []
        for rank, engine in enumerate(self.engines):
            metrics = engine.scrape()
            if metrics.cache is not None:
                # As in vLLM, each rank reports the blocks of all.
                blocks = metrics.cache.blocks * len(self.engines)
                metrics = replace(metrics, cache=replace(metrics.cache, blocks=blocks))
            labels = f'engine="{rank}",model_name="{MODEL}"'
            lines += [line for _, line in format_vllm_metrics(metrics, labels, self._speedup)]
            lines.append(f"vllm:num_preemptions_total{{{labels}}} {engine.preemptions}")
        chat_requests = f'http_requests_total{{handler="{CHAT_PATH}",method="POST"'
        lines.append(f'{chat_requests},status="2xx"}} {sum(engine.finished for engine in self.engines)}')
        if self.rejected:
            lines.append(f'{chat_requests},status="5xx"}} {self.rejected}')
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
