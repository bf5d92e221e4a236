"""A server and a client that control each byte of an HTTP/1 exchange, and its pace."""

import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass
from http.client import HTTPException, HTTPResponse
from urllib.parse import parse_qsl, urlsplit

from integration.gateway.model_fleet import Handler
from support.eventually import PATIENCE_SECONDS

KEY = "0123456789abcdef0123456789abcdef"
PIECE_BYTES = 65_536
LARGE_BYTES = 6_000_000
"""More than the kernel buffers, so that the end of a response waits in the proxy."""
PAUSE_SECONDS = 2.0
"""Longer than Envoy's default `delayed_close_timeout`."""


def chunk(data):
    return b"%x\r\n%b\r\n" % (len(data), data)


class Speech(Handler):
    """Echoes the body, unless the query asks for a number of `bytes`. It may also `refuse`, `stream` or `die`."""

    def do_GET(self):  # noqa: N802
        if self.path.startswith("/speak"):
            self.do_POST()
        else:
            self.reply(200 if self.path == "/health" else 404, {})

    def do_POST(self):  # noqa: N802
        query = dict(parse_qsl(urlsplit(self.path).query, keep_blank_values=True))
        if "refuse" in query:
            self.reply(413, {})
            self.read_body()
            return
        body = self.read_body()
        if "bytes" in query:
            body = bytes(int(query["bytes"]))
        self.send_response(200)
        if "stream" in query:
            self.send_header("Transfer-Encoding", "chunked")
            body = chunk(body) + chunk(b"")
        else:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if "die" in query:
            self.wfile.write(body[: len(body) // 2])
            self.server.client_has_status.wait(PATIENCE_SECONDS)
            self.close_connection = True
        elif self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_GET

    def read_body(self):
        if "Transfer-Encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline() or b"0", 16):
            body += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        return body


def head(start, *headers, version="1.1", key=KEY):
    lines = [f"{start} HTTP/{version}", "Host: localhost", f"Authorization: Bearer {key}", *headers]
    return "\r\n".join([*lines, "", ""]).encode()


def connect(port):
    """Connect with a small receive buffer, so that what the client has not read stays on the proxy's side."""
    client = socket.socket()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PIECE_BYTES)
    client.settimeout(PATIENCE_SECONDS)
    client.connect(("127.0.0.1", port))
    return client


@dataclass(frozen=True)
class Exchange:
    """One request on a new connection. The gaps precede each piece of the body that is sent or read."""

    head: bytes
    body: Sequence[bytes] = ()
    send_gap_seconds: float = 0
    pause_seconds: float = 0
    read_gap_seconds: float = 0

    def run(self, port, on_status=lambda: None):
        """Return the status, with the body's size if it is 200, or "cut" if the connection ends early."""
        method = self.head.split()[0].decode()
        with connect(port) as client, HTTPResponse(client, method=method) as response:
            try:
                self._send(client)
                response.begin()
            except ConnectionError:
                return "cut"
            on_status()
            return self._read(response)

    def _send(self, client):
        client.sendall(self.head)
        if b"100-continue" in self.head:
            client.recv(1, socket.MSG_PEEK)
        for piece in self.body:
            time.sleep(self.send_gap_seconds)
            client.sendall(piece)

    def _read(self, response):
        time.sleep(self.pause_seconds)
        size = 0
        try:
            while piece := response.read(PIECE_BYTES):
                size += len(piece)
                time.sleep(self.read_gap_seconds)
        except ConnectionError, HTTPException:
            return "cut"
        if response.length:
            return "cut"
        return (200, size) if response.status == 200 else response.status
