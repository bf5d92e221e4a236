"""Replicates the table of follow-ups between two gateways for as long as both run."""

import asyncio
import json
import socket
from collections.abc import Callable
from contextlib import closing, suppress

from trimtab_gateway.follow_ups.bindings import Binding, Memory, decode_binding, encode_binding

LINES_PER_STEP = 200
"""Bindings that are copied between two turns of the event loop. More copy faster, and delay requests for longer."""
_END_OF_COPY = b"\n"
_STOP = b'["", "", "", "stop"]\n'


class BindingLink:
    """Sends this gateway's bindings and their changes as lines of JSON, and stores those of the peer.

    Args:
        on_stop: called when the peer announces its stop.

    Attributes:
        copied: set once the peer's table has arrived, or the peer has ended.
        closed: set once the peer has ended.
    """

    def __init__(self, connection: socket.socket, memory: Memory, on_stop: Callable[[], None]) -> None:
        self._on_stop = on_stop
        self._socket = connection
        self._memory = memory
        self._writer: asyncio.StreamWriter
        self.copied = asyncio.Event()
        self.closed = asyncio.Event()

    async def run(self) -> None:
        """Replicate until the peer ends."""
        reader, self._writer = await asyncio.open_unix_connection(sock=self._socket)
        self._memory.replicas.append(self._send)
        try:
            with closing(self._writer), suppress(OSError, ValueError):  # a killed peer may leave half a line
                await self._send_table()
                await self._receive(reader)
        finally:
            self._memory.replicas.remove(self._send)
            self.copied.set()
            self.closed.set()

    def announce_stop(self) -> None:
        """Tell the peer that this gateway is stopping, and has finished its work."""
        self._write(_STOP)

    async def _send_table(self) -> None:
        """Send all bindings, the least recently used first."""
        for count, name in enumerate(list(self._memory), start=1):
            if binding := self._memory.get(name):
                self._send(name, binding)
            if count % LINES_PER_STEP == 0:
                await asyncio.sleep(0)
        self._write(_END_OF_COPY)

    async def _receive(self, reader: asyncio.StreamReader) -> None:
        """Store the peer's bindings."""
        async for line in reader:
            if line == _END_OF_COPY:
                self.copied.set()
                continue
            if line == _STOP:
                self._on_stop()
                continue
            policy, key, value, *_ = json.loads(line)
            if binding := decode_binding(value):
                self._memory.store((policy, key), binding, source=self._send)

    def _send(self, name: tuple[str, str], binding: Binding) -> None:
        self._write(json.dumps([*name, encode_binding(binding)]).encode() + b"\n")

    def _write(self, line: bytes) -> None:
        if not self._writer.is_closing():
            self._writer.write(line)
