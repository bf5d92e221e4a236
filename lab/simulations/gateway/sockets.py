"""Puts simulated servers and clients on loopback sockets, for real load balancers."""

import asyncio
import re
from contextlib import closing, suppress
from http import HTTPStatus

from lab.clients.http1 import Client
from lab.models.servers.calls import Call, Reply
from lab.models.servers.plain import RESET, Server
from lab.ports import free_port

CALL_HEADER = "x-call"
"""Carries what a GET has no body for."""
_CALL_IN_HEAD = re.compile(rf"\r\n{CALL_HEADER}: ([^\r]+)".encode())
_CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)")
CONNECTION_ERRORS = (OSError, asyncio.IncompleteReadError)


class HttpClient(Client):
    """Sends calls to a URL."""

    def __init__(self, url: str) -> None:
        super().__init__()
        self._url = url

    async def send(self, call: Call) -> Reply:
        """Send a request once."""
        try:
            if call.method == "GET":
                headers = ((CALL_HEADER, call.encode()), *call.headers)
                head = await self.request(self._url, b"", headers=headers, method="GET", path=call.path)
            else:
                head = await self.request(self._url, call.encode().encode(), headers=call.headers, path=call.path)
        except CONNECTION_ERRORS:
            return Reply(502, cause="connection failed")
        return Reply(head.status)


class Listener:
    """An async context manager that yields a server's HOST:PORT. The port is closed while the server is down."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._port = free_port()
        self._writers: set[asyncio.StreamWriter] = set()

    async def __aenter__(self) -> str:
        await self._open()
        self._server.on_state.append(self._follow_state)
        return f"127.0.0.1:{self._port}"

    async def __aexit__(self, *_: object) -> None:
        self._server.on_state.remove(self._follow_state)
        self._close()

    async def _open(self) -> None:
        self._socket = await asyncio.start_server(self._serve, "127.0.0.1", self._port, backlog=1024)

    def _close(self) -> None:
        self._socket.close()
        for writer in self._writers:
            writer.close()

    def _follow_state(self) -> None:
        if not self._server.is_up:
            self._close()
        elif not self._socket.is_serving():
            self._reopening = asyncio.create_task(self._open())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        with closing(writer), suppress(*CONNECTION_ERRORS, asyncio.CancelledError):
            while True:
                status, text = await self._answer_next(reader)
                if status == RESET or writer.is_closing():
                    break
                writer.write(_encode_message(f"HTTP/1.1 {status} {HTTPStatus(status).phrase}", text))
        self._writers.remove(writer)

    async def _answer_next(self, reader: asyncio.StreamReader) -> tuple[int, str]:
        head, body = await _read_request(reader)
        path = head.split(maxsplit=2)[1].decode()
        if in_head := _CALL_IN_HEAD.search(head):
            body = in_head[1]
        if b'"seconds"' not in body:
            return await self._server.get_page(path)
        work = self._server.submit(Call.decode(path, body))
        disconnect = asyncio.create_task(reader.read(1))  # no proxy pipelines its requests
        work.done.add_done_callback(lambda _: disconnect.cancel())
        await asyncio.gather(disconnect, return_exceptions=True)
        status = work.done.result() if work.done.done() else RESET
        self._server.disconnect(work)
        return status, "{}"


async def _read_request(reader: asyncio.StreamReader) -> tuple[bytes, bytes]:
    """Read a request, and return its head in lower case and its body."""
    head = (await reader.readuntil(b"\r\n\r\n")).lower()
    if length := _CONTENT_LENGTH.search(head):
        return head, await reader.readexactly(int(length[1]))
    body = b""
    if b"\r\ntransfer-encoding: chunked" in head:
        while size := int(await reader.readuntil(b"\r\n"), 16):
            body += await reader.readexactly(size)
            await reader.readuntil(b"\r\n")
        await reader.readuntil(b"\r\n")
    return head, body


def _encode_message(start: str, body: str) -> bytes:
    """Encode a message with a JSON body in ASCII. `start` is its first line, and any further headers."""
    return f"{start}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode("ascii")
