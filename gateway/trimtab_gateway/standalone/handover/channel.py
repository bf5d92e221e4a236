"""A connection between two gateways, which carries JSON messages and file descriptors."""

import asyncio
import json
import os
import socket
import struct
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

MAX_MESSAGE_BYTES = 65_536
MAX_DESCRIPTORS = 16
SEND_SECONDS = 1.0
_CREDENTIALS = struct.Struct("iII")


class Message(NamedTuple):
    """What a peer has sent. The receiver owns the descriptors, and ignores fields that it does not know."""

    fields: dict[str, Any]
    descriptors: list[int]


class Channel:
    """One end of a `SOCK_SEQPACKET` connection."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection

    @property
    def is_same_user(self) -> bool:
        """Whether the peer runs as this process's user. An abstract socket has no file permissions."""
        credentials = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        _, user_id, _ = _CREDENTIALS.unpack(credentials)
        return bool(user_id == os.geteuid())

    def send(self, fields: dict[str, Any], descriptors: Sequence[int] = ()) -> bool:
        """Send a message, and return whether the peer was still connected."""
        with suppress(OSError):
            self._socket.settimeout(SEND_SECONDS)
            socket.send_fds(self._socket, [json.dumps(fields).encode()], descriptors)
            return True
        return False

    def receive_blocking(self, seconds: float) -> Message | None:
        """Return the next message, or None if the peer has left or sent no JSON object. May raise `TimeoutError`."""
        self._socket.settimeout(seconds)
        with suppress(ConnectionError, ValueError):
            data, descriptors, *_ = socket.recv_fds(self._socket, MAX_MESSAGE_BYTES, MAX_DESCRIPTORS)
            if isinstance(fields := json.loads(data), dict):
                return Message(fields, descriptors)
        return None

    async def receive(self, seconds: float) -> Message | None:
        """Like `receive_blocking`, on an event loop."""
        async with asyncio.timeout(seconds):
            await wait_until_readable(self._socket)
        return self.receive_blocking(seconds)

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()


async def wait_until_readable(connection: socket.socket) -> None:
    """Wait until a socket has a message, a connection to accept, or no peer."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    descriptor = connection.fileno()
    loop.add_reader(descriptor, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(descriptor)
