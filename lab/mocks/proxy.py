"""A fault-injecting TCP proxy between a client and a real Prometheus, Redis or API server.

It runs in a background thread. Faults can be changed at run time and also apply to open connections. Bytes pass through
unchanged unless `tls` is given, in which case the proxy terminates TLS so that it can send HTTP responses.
"""

import asyncio
import contextlib
import socket
import ssl
import struct
import threading
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import Any, Self

ACCEPT_ITERATIONS = 4
"""The iterations of the event loop between accepting a socket without TLS and starting its handler."""
CHUNK_BYTES = 65536


@dataclass(frozen=True, slots=True)
class Pass:
    """Forward everything, both ways."""


@dataclass(frozen=True, slots=True)
class Refuse:
    """Nothing listens: connections are refused, open ones are reset."""


@dataclass(frozen=True, slots=True)
class Hang:
    """Accept, read, and never answer. Nothing reaches the server."""


@dataclass(frozen=True, slots=True)
class Reset:
    """Accept and reset at the first byte."""


@dataclass(frozen=True, slots=True)
class Latency:
    """Forward everything, delaying each response chunk by `seconds`."""

    seconds: float


@dataclass(frozen=True, slots=True)
class DropReplies:
    """Forward requests to the server, but discard its responses."""


@dataclass(frozen=True, slots=True)
class Drip:
    """Forward responses a few bytes at a time, so that a per-read timeout never fires."""

    bytes_at_a_time: int = 1
    every_seconds: float = 0.1


@dataclass(frozen=True, slots=True)
class Answer:
    """Answer HTTP requests with this, instead of the server.

    Args:
        when: which requests, by method and target (path and query); the others are forwarded. Default: all.
    """

    status: int
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    when: Callable[[str, str], bool] | None = None


type Fault = Pass | Refuse | Hang | Reset | Latency | DropReplies | Drip | Answer


class FaultProxy:
    """A fault-injecting proxy for the server at `host` and `port`. Usable as a context manager.

    It listens on a free port of `listen_host` and forwards everything until a fault is set. `tls` enables TLS towards
    clients, and `upstream_tls` towards the server.
    """

    def __init__(
        self,
        host: str,
        port: int,
        *,
        tls: ssl.SSLContext | None = None,
        upstream_tls: ssl.SSLContext | None = None,
        listen_host: str = "127.0.0.1",
    ) -> None:
        self.host = listen_host
        self.connections = 0
        """How many connections were accepted so far."""
        self.answered = 0
        """How many requests were answered by the proxy itself."""
        self.held = 0
        """The number of request chunks that a Hang fault discarded."""
        self._upstream = (host, port)
        self._tls = tls
        self._upstream_tls = upstream_tls
        self._fault: Fault = Pass()
        self._open: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="fault-proxy", daemon=True)
        self._thread.start()
        self._server: asyncio.Server | None = None
        self.port = 0
        try:
            self._call(self._listen())
        except BaseException:
            self.close()
            raise

    @property
    def address(self) -> str:
        """`host:port` to connect to."""
        return f"{self.host}:{self.port}"

    def behave(self, fault: Fault) -> None:
        """Apply a fault to new and open connections, and return once it is in effect.

        Data held back by an earlier fault is dropped with its connection, and is never delivered late.
        """
        self._call(self._behave(fault))

    def heal(self) -> None:
        """Remove the current fault."""
        self.behave(Pass())

    def close(self) -> None:
        """Stop listening and drop all connections; may be repeated."""
        if self._loop.is_closed():
            return
        self._call(self._shut_down())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _call[T](self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(10)

    async def _listen(self) -> None:
        self._server = await asyncio.start_server(self._accept, self.host, self.port, ssl=self._tls)
        self.port = self._server.sockets[0].getsockname()[1]

    async def _behave(self, fault: Fault) -> None:
        before, self._fault = self._fault, fault
        if isinstance(fault, Refuse):
            await self._stop_listening()
        elif self._server is None:
            await self._listen()
        # A new fault takes over healthy connections, but connections that an earlier fault affected are dropped.
        if not isinstance(before, Pass) or isinstance(fault, Refuse):
            await self._drop_all()

    async def _stop_listening(self) -> None:
        """Close the listener once every accepted socket is in `_open`. asyncio would leak the others."""
        server, self._server = self._server, None
        if server is None:
            return
        for listener in server.sockets:
            self._loop.remove_reader(listener.fileno())
        for _ in range(ACCEPT_ITERATIONS):
            await asyncio.sleep(0)
        server.close()

    async def _shut_down(self) -> None:
        await self._stop_listening()
        await self._drop_all()

    async def _drop_all(self) -> None:
        tasks = list(self._open)
        for task, writer in list(self._open.items()):
            _reset(writer)
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - for the type checker
        self._open[task] = writer
        try:
            await self._serve(reader, writer)
        except OSError, EOFError, asyncio.CancelledError:
            pass  # either side disconnected, or the connection was dropped on purpose
        except ValueError:
            pass  # a canned response was set, but the request is not HTTP
        finally:
            del self._open[task]
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        answers: asyncio.Task[None] | None = None
        try:
            while request := await reader.read(CHUNK_BYTES):
                match self._fault:
                    case Reset():
                        _reset(writer)
                        return
                    case Hang():
                        self.held += 1
                        continue
                    case Answer() as answer:
                        request, reply = await _read_and_match(answer, request, reader)
                        if reply is not None:
                            self.answered += 1
                            writer.write(reply)
                            await writer.drain()
                            continue
                    case _:
                        pass
                if upstream is None or answers is None:
                    upstream = await asyncio.open_connection(*self._upstream, ssl=self._upstream_tls)
                    answers = asyncio.create_task(self._forward_responses(upstream[0], writer))
                upstream[1].write(request)
                await upstream[1].drain()
        finally:
            if upstream is not None:
                upstream[1].transport.abort()  # before the await below, which may be cancelled
            if answers is not None:
                answers.cancel()
                await asyncio.gather(answers, return_exceptions=True)

    async def _forward_responses(self, upstream: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while reply := await upstream.read(CHUNK_BYTES):
                match self._fault:
                    case Hang() | DropReplies():
                        continue
                    case Latency(seconds=seconds):
                        await asyncio.sleep(seconds)
                        writer.write(reply)
                    case Drip(bytes_at_a_time=size, every_seconds=every):
                        for start in range(0, len(reply), size):
                            writer.write(reply[start : start + size])
                            await writer.drain()
                            await asyncio.sleep(every)
                    case _:
                        writer.write(reply)
                await writer.drain()
        except OSError:
            pass  # the server disconnected, so close the client's connection too
        writer.transport.close()  # flushes, then the reader above sees the end


async def _read_and_match(answer: Answer, request: bytes, reader: asyncio.StreamReader) -> tuple[bytes, bytes | None]:
    """Read the rest of an HTTP request, and return the bytes read and the canned response, or None to forward it.

    Pipelined requests are not supported; Trimtab's clients do not send them.
    """
    head = request
    while b"\r\n\r\n" not in head:
        more = await reader.read(CHUNK_BYTES)
        if not more:
            return head, None
        head += more
    request = head
    head, _, body = head.partition(b"\r\n\r\n")
    method, target, *_ = head.split(b"\r\n", 1)[0].decode("latin-1").split(" ")
    length = 0
    for line in head.split(b"\r\n")[1:]:
        name, _, value = line.partition(b":")
        if name.strip().lower() == b"content-length":
            length = int(value)
    if length > len(body):
        request += await reader.readexactly(length - len(body))
    if answer.when is not None and not answer.when(method, target):
        return request, None
    headers = {"Content-Type": "application/json", **answer.headers, "Content-Length": str(len(answer.body))}
    lines = [f"HTTP/1.1 {answer.status} Fault"] + [f"{name}: {value}" for name, value in headers.items()]
    return request, ("\r\n".join(lines) + "\r\n\r\n").encode() + answer.body


def _reset(writer: asyncio.StreamWriter) -> None:
    """Close with a RST: linger 0 drops what is unsent, and the peer sees `connection reset`."""
    raw = writer.get_extra_info("socket")
    if raw is not None:
        with contextlib.suppress(OSError):
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()
