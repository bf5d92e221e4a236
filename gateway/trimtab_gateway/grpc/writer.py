"""What a gRPC server sends to one peer: the answers of its calls, as far as the peer takes them, with one write for all that a read has brought."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from struct import Struct
from typing import TYPE_CHECKING
from urllib.parse import quote

from trimtab_gateway.grpc.frames import (
    FRAME_BYTES,
    MOST,
    WINDOW_BYTES,
    Error,
    Fault,
    Flag,
    Kind,
    fields,
    frame,
    reset,
    wider,
)
from trimtab_gateway.grpc.stream import INTERNAL, OK, Call, Refused

if TYPE_CHECKING:
    from trimtab_gateway.grpc.connection import Peers

FIRST_WINDOW = 1 << 14
"""A new call's receive window, and so what a request that waits for a cold start buffers here. Larger bodies need one more round trip."""
CALL_WINDOW = 1 << 20
"""The receive window of a call that has its server, while memory is plentiful."""
WIDEN_BELOW_BYTES = 8 << 20
"""Windows grow only while less than this is buffered or reserved, because a window cannot be taken back."""
HELD_BYTES = 64 << 20
"""Of all calls: messages that are not complete, and answers that a peer does not take yet."""
PREFIX = Struct(">BI")
"""Of a message: whether it is compressed, and its length."""

_BEGIN = ((":status", "200"), ("content-type", "application/grpc"))
_BEGUN, _DONE = fields(*_BEGIN), fields(("grpc-status", "0"))


def _pending_message_bytes(call: Call) -> int:
    """Return the full size of the message that a call is receiving, or 0 if that is not known yet."""
    if len(call.partial) < PREFIX.size:
        return 0
    size: int = PREFIX.unpack_from(call.partial)[1]
    return PREFIX.size + size


class Answers(asyncio.Protocol):
    """The calls of one peer, and what it gets. A subclass knows what the peer sends."""

    _transport: asyncio.Transport

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._calls: dict[int, Call] = {}
        self._waiting: dict[Call, None] = {}  # for the peer to take more; in order
        self._out: list[bytes] = []
        self._window = self._call_window = WINDOW_BYTES  # what the peer takes now: in all, and of a new call
        self._reading = self._leaving = self._closed = False

    def send(self, call: Call, message: bytes) -> None:
        """One message of a call."""
        if call.last is not None or call.number not in self._calls:
            return
        if not call.begun:
            call.begun = True
            self._out.append(frame(Kind.HEADERS, Flag.END_HEADERS, call.number, _BEGUN))
        body = PREFIX.pack(0, len(message)) + message
        size = len(body)
        if call.waiting or size > call.window or size > self._window or size > FRAME_BYTES:
            call.waiting += body
            self._peers.held += size
            self._waiting[call] = None
            self._pump(call)
            self._check_held(call)
        else:
            call.window -= size
            self._window -= size
            self._out.append(frame(Kind.DATA, 0, call.number, body))
        self._flush()

    def finish(self, call: Call, status: int, text: str) -> None:
        """The end of a call's answer, after all that waits; a failure does not wait."""
        if call.last is not None or call.number not in self._calls:
            return
        if status == OK and call.begun:
            call.last = _DONE
        else:
            begin = () if call.begun else _BEGIN
            call.last = fields(*begin, ("grpc-status", str(status)), ("grpc-message", quote(text, safe=" ,:/'")))
        if status != OK:
            self._forget(call)
        if not call.waiting:
            self._last(call)
        self._flush()

    def _widen(self, more: int) -> None:
        """The peer takes so many bytes more, of all calls together."""
        self._window += more
        if self._window > MOST:
            raise Fault(Error.FLOW_CONTROL_ERROR)
        for call in list(self._waiting):
            self._pump(call)

    def _widen_call(self, call: Call, more: int) -> None:
        """The same, of one call."""
        call.window += more
        if call.window > MOST:
            raise Fault(Error.FLOW_CONTROL_ERROR)
        self._pump(call)

    def _pump(self, call: Call) -> None:
        """Send what waits, as far as the peer takes it."""
        if call not in self._waiting:
            return
        while call.waiting:
            size = min(len(call.waiting), call.window, self._window, FRAME_BYTES)
            if size <= 0:
                return
            self._out.append(frame(Kind.DATA, 0, call.number, bytes(call.waiting[:size])))
            del call.waiting[:size]
            call.window -= size
            self._window -= size
            self._peers.held -= size
        del self._waiting[call]
        if call.last is not None:
            self._last(call)
        else:
            self._go_on(call)

    def _go_on(self, call: Call) -> None:
        """Replenish a call's receive window, unless it is paused or the peer is not reading its responses."""
        window = CALL_WINDOW if call.wide else FIRST_WINDOW
        if call.taken < window // 2 or call.waiting or call.last is not None or call.paused:
            return
        extra_bytes = 0
        if not call.wide:
            message_bytes = _pending_message_bytes(call)
            if self._may_widen(call):
                call.wide = True
                self._grant(call, CALL_WINDOW - FIRST_WINDOW)
            elif message_bytes > FIRST_WINDOW:
                if not self._peers.budget.reserve(call, message_bytes):
                    return
                extra_bytes = message_bytes - len(call.partial)
        self._grant(call, call.taken + extra_bytes)
        call.taken = -extra_bytes

    def _grant(self, call: Call, size: int) -> None:
        self._out.append(wider(call.number, size))

    def _may_widen(self, call: Call) -> bool:
        # Paused calls all resume together after a cold start, so they go through the budget message by message.
        committed_bytes = self._peers.held + self._peers.budget.reserved_bytes
        return call.begun and not call.was_paused and committed_bytes < WIDEN_BELOW_BYTES

    def _release_budget(self, call: Call) -> None:
        for admitted in self._peers.budget.release(call):
            admitted.connection.replenish(admitted)

    def replenish(self, call: Call) -> None:
        """Let the peer send the message that the budget has just admitted."""
        self._go_on(call)
        self._flush()

    def _tell(self, call: Call, what: Callable[..., None], *message: bytes) -> None:
        """Nothing that goes wrong in one call may touch another."""
        try:
            what(*message)
        except Refused as refused:
            call.finish(refused.status, str(refused))
        except Exception:
            logging.getLogger("gateway").exception("a call failed")
            call.finish(INTERNAL, "the picker's log says more")

    def _last(self, call: Call) -> None:
        self._out.append(frame(Kind.HEADERS, Flag.END_HEADERS | Flag.END_STREAM, call.number, call.last or b""))
        if not call.asked:  # the peer need not send the rest
            self._out.append(reset(call.number, Error.NO_ERROR))
        self._end(call)

    def _check_held(self, call: Call) -> None:
        if self._peers.held > HELD_BYTES:
            self._peers.held -= len(call.partial)
            call.partial.clear()
            self._tell(call, partial(call.shed, f"messages hold more than {HELD_BYTES >> 20} MiB"))

    def _end(self, call: Call) -> None:
        if self._calls.pop(call.number, None) is not None:
            self._forget(call)
            self._tell(call, call.ended)

    def _end_all(self) -> None:
        for call in list(self._calls.values()):
            self._end(call)

    def _forget(self, call: Call) -> None:
        """What is held of its messages and answers."""
        self._peers.held -= len(call.partial) + len(call.waiting)
        call.partial.clear()
        call.waiting.clear()
        self._waiting.pop(call, None)
        self._release_budget(call)

    def _flush(self) -> None:
        """One write for all that one read has brought."""
        if self._reading or self._closed:
            return
        if self._out:
            self._transport.write(b"".join(self._out))
            self._out.clear()
        if self._leaving and not self._calls:
            self._closed = True
            self._transport.close()
