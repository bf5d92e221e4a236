"""A real Redis in virtual time, behind the real client.

The event loop blocks while Redis runs a command, and delivers the reply one virtual round trip later. A PING after
each write marks the end of its replies, so blocking commands are not supported.
"""

import asyncio
import shutil
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from select import select
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from lab.clock.loop import LoopClock
from lab.clock.wall_clock import REDIS_OPTIONS, WallClock
from lab.process import LabError, Process

ROUND_TRIP_SECONDS = 0.0003
TIMEOUT_SECONDS = 30
"""The real time for a reply."""
_MARK = b"$14\r\nend-of-replies\r\n"
_PING = b"*2\r\n$4\r\nPING\r\n" + _MARK
_SUBSCRIBER_PONG = b"*2\r\n$4\r\npong\r\n"


@contextmanager
def run_redis(seed: int = 0, round_trip_seconds: float = ROUND_TRIP_SECONDS) -> Iterator[str]:
    """Run an empty Redis on the current loop's time, and yield its URL. May raise `LabError`."""
    if not shutil.which("redis-server"):
        raise LabError("redis-server is not installed; run `make tools`, and add build/tools/bin to PATH")
    with TemporaryDirectory(prefix="trimtab-simulator-") as name:
        folder = Path(name)
        path = folder / "socket"
        network = _Network(folder, round_trip_seconds)
        options = ["--port", "0", "--unixsocket", str(path), "--save", "", *REDIS_OPTIONS]
        command = [*network.wall_clock.command_prefix, "redis-server", *options]
        with (
            Process.start("redis", command, log=folder / "log", folder=folder, ready=lambda: _accepts(path)),
            patch("asyncio.open_unix_connection", network.connect),
            patch("os.urandom", Random(seed).randbytes),  # the gateways' ids break ties in the scripts
        ):
            try:
                yield f"unix://{path}"
            finally:
                for transport in list(network.transports):
                    transport.close()


def _accepts(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


def _are_whole_commands(data: bytes) -> bool:
    """Return whether the bytes end where a RESP array of bulk strings does."""
    position = missing_strings = 0
    while (end := data.find(b"\r\n", position)) >= 0:
        number = int(data[position + 1 : end])
        position = end + 2
        if missing_strings:
            position += number + 2
            missing_strings -= 1
        else:
            missing_strings = number
    return position == len(data) and not missing_strings


class _Network:
    """All connections to one Redis."""

    def __init__(self, folder: Path, round_trip_seconds: float) -> None:
        self.round_trip_seconds = round_trip_seconds
        self.clock = LoopClock()
        self.wall_clock = WallClock(folder, self.clock.time())
        self.transports: list[_Transport] = []

    async def connect(self, path: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader = asyncio.StreamReader(limit=1 << 30)
        protocol = asyncio.StreamReaderProtocol(reader)
        transport = _Transport(self, path, protocol)
        protocol.connection_made(transport)
        self.transports.append(transport)
        return reader, asyncio.StreamWriter(transport, protocol, reader, asyncio.get_running_loop())

    def execute(self, sender: _Transport, commands: bytes) -> None:
        """Run commands at the current time, and fetch what they have published."""
        self.wall_clock.set(self.clock.time())
        sender.exchange(commands)
        if subscribers := [each for each in self.transports if each.is_subscriber]:
            sender.exchange(b"")  # Redis has written to all clients before it reads again
            for subscriber in select(subscribers, [], [], 0)[0]:
                subscriber.exchange(b"")


class _Transport(asyncio.Transport):
    def __init__(self, network: _Network, path: str, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._network = network
        self._protocol = protocol
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(TIMEOUT_SECONDS)
        self._socket.connect(path)
        self._unsent = b""
        self.is_subscriber = False

    def write(self, data: Any) -> None:
        self._unsent += data
        if not _are_whole_commands(self._unsent):  # a large one comes in parts, and a PING must not split it
            return
        data, self._unsent = self._unsent, b""
        self._network.execute(self, data)
        self.is_subscriber |= b"SUBSCRIBE\r\n" in data

    def exchange(self, commands: bytes) -> None:
        self._socket.sendall(commands + _PING)
        received = b""
        while not received.endswith(_MARK):
            if not (chunk := self._socket.recv(1 << 16)):
                raise LabError("Redis has closed a connection")
            received += chunk
        if replies := received.removesuffix(_MARK).removesuffix(_SUBSCRIBER_PONG):
            self._loop.call_later(self._network.round_trip_seconds, self._deliver, replies)

    def _deliver(self, replies: bytes) -> None:
        if not self.is_closing():
            self._protocol.data_received(replies)

    def fileno(self) -> int:
        return self._socket.fileno()

    def is_closing(self) -> bool:
        return self.fileno() < 0

    def close(self) -> None:
        if not self.is_closing():
            self._socket.close()
            self._network.transports.remove(self)
            self._loop.call_soon(self._protocol.connection_lost, None)

    abort = close
