"""gRPC calls over HTTP/2, the server's side: flow control, and a limit on everything that a peer may send.

Each request of Envoy is a call of its own, so what happens for each is kept short, with one write for all that a read has brought.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import cast

from trimtab_gateway.grpc.budget import ReceiveBudget
from trimtab_gateway.grpc.frames import (
    FRAME_BYTES,
    HEAD,
    HEADER_BYTES,
    MOST,
    PREFACE,
    SETTING,
    WINDOW_BYTES,
    Error,
    Fault,
    Flag,
    Kind,
    Paths,
    Setting,
    check_size,
    frame,
    goaway,
    reset,
    unpadded,
    wider,
)
from trimtab_gateway.grpc.stream import RESOURCE_EXHAUSTED, UNIMPLEMENTED, Call
from trimtab_gateway.grpc.writer import FIRST_WINDOW, HELD_BYTES, PREFIX, Answers

CALLS = 10_000
"""At a time in one connection. Proxies open another one for more."""
WINDOW = 1 << 24
"""Bytes that a peer may send in all its calls before it is told to go on."""
GREETING_SECONDS, STUCK_SECONDS, IDLE_SECONDS = 10, 60, 600
"""A connection is closed when it says nothing at first, takes no answers, or has no calls for so long."""
MAX_AGE_SECONDS = 60
"""Age at which a connection gets GOAWAY; its open calls continue.

A gateway that connects through a Service otherwise keeps sending new requests to a terminating pod. A shorter age
leaves more of the pod's grace period to responses, and costs more handshakes.
"""

_LEAVING = b"leaving!"


class Peers:
    """All connections and what they share. `services` are the calls that can be made, by path."""

    def __init__(self, services: Mapping[bytes, Callable[[], Call]]) -> None:
        self.services = services
        self.connections: set[Connection] = set()
        self.held = 0
        self.budget = ReceiveBudget()

    def connect(self) -> Connection:
        """For the event loop: the protocol of one more connection."""
        return Connection(self)

    def check(self) -> None:
        """To be called each second: lets go of connections that are of no use."""
        for connection in list(self.connections):
            connection.check()


class Connection(Answers):
    """One peer."""

    def __init__(self, peers: Peers) -> None:
        super().__init__(peers)
        self._buffer = b""
        self._paths = Paths()
        self._block: tuple[int, int, bytearray] | None = None  # headers that are not complete
        self._taken = self._newest = self._quiet = 0
        self._greeted = self._paused = False
        self._age_seconds = 0
        self._sent_goaway = False
        self.names_servers = False
        """Whether this gateway says which server has answered. The picker finds out."""

    # The event loop's words

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Say what may be sent here."""
        self._transport = cast("asyncio.Transport", transport)
        self._peers.connections.add(self)
        limits = (
            (Setting.HEADER_TABLE_SIZE, 0),
            (Setting.MAX_CONCURRENT_STREAMS, CALLS),
            (Setting.INITIAL_WINDOW_SIZE, FIRST_WINDOW),
            (Setting.MAX_HEADER_LIST_SIZE, HEADER_BYTES),
        )
        self._out.append(frame(Kind.SETTINGS, 0, 0, b"".join(SETTING.pack(*limit) for limit in limits)))
        self._out.append(wider(0, WINDOW - WINDOW_BYTES))
        self._flush()

    def connection_lost(self, _error: Exception | None) -> None:
        """All its calls have ended."""
        self._closed = True
        self._peers.connections.discard(self)
        self._end_all()

    def pause_writing(self) -> None:
        """The peer takes nothing: until it does, nothing is read of it either."""
        self._paused = True
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        """It does again."""
        self._paused = False
        if not self._closed:
            self._transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        """Act on all whole frames, and keep the rest."""
        if self._closed:
            return
        self._quiet, self._reading = 0, True
        try:
            self._buffer = self._frames(self._buffer + data if self._buffer else data)
        except Fault as fault:
            self._out.append(goaway(self._newest, fault.code))
            self._leaving = True
            self._end_all()
        finally:
            self._reading = False
        self._flush()

    # When to part

    def check(self) -> None:
        """One more second has passed."""
        self._quiet += 1
        self._age_seconds += 1
        if (
            (not self._greeted and self._quiet > GREETING_SECONDS)
            or (self._paused and self._quiet > STUCK_SECONDS)
            or (not self._calls and self._quiet > IDLE_SECONDS + GREETING_SECONDS)
        ):
            self.abort()
        elif self._age_seconds >= MAX_AGE_SECONDS:
            self.leave()

    def leave(self) -> None:
        """Ask the peer for no more calls. It may have sent some: they are served until it has answered the ping."""
        if self._sent_goaway or self._closed:
            return
        self._sent_goaway = True
        self._out += goaway(MOST), frame(Kind.PING, 0, 0, _LEAVING)
        self._flush()

    def needs_draining(self) -> bool:
        """Return whether closing this connection would break a client's request."""
        return any(call.needs_draining() for call in self._calls.values())

    def abort(self) -> None:
        """Close it at once."""
        self._transport.abort()

    # What a peer sends

    def _frames(self, data: bytes) -> bytes:
        """The rest."""
        at, size = 0, len(data)
        if not self._greeted:
            if not PREFACE.startswith(data[: len(PREFACE)]):
                raise Fault(Error.PROTOCOL_ERROR)
            if size < len(PREFACE):
                return data
            self._greeted, at = True, len(PREFACE)
        while size - at >= HEAD.size:
            head, flags, number = HEAD.unpack_from(data, at)
            begin, kind = at + HEAD.size, head & 0xFF
            end = begin + (head >> 8)
            if end - begin > FRAME_BYTES:
                raise Fault(Error.FRAME_SIZE_ERROR)
            if end > size:
                break
            if (self._block is not None) != (kind == Kind.CONTINUATION):
                raise Fault(Error.PROTOCOL_ERROR)
            if act := _ACTS.get(kind):  # others mean nothing here
                act(self, flags, number & MOST, data[begin:end])
            at = end
        return data[at:]

    def _data(self, flags: int, number: int, body: bytes) -> None:
        size, body = len(body), unpadded(body, flags)
        self._taken += size
        if self._taken >= WINDOW // 2:
            self._out.append(wider(0, self._taken))
            self._taken = 0
        call = self._calls.get(number)
        if call is None:
            self._check_known(number)
            return
        if call.asked:
            raise Fault(Error.STREAM_CLOSED)
        call.taken += size
        if call.last is None:
            if (
                not (call.partial or call.paused)
                and len(body) >= PREFIX.size
                and PREFIX.unpack_from(body) == (0, len(body) - 5)
            ):
                self._tell(call, call.received, body[PREFIX.size :])
            elif body:
                self._piece(call, body)
        if flags & Flag.END_STREAM:
            self._all_received(call)
        else:
            self._go_on(call)

    def _piece(self, call: Call, body: bytes) -> None:
        """Part of a message, or several."""
        call.partial += body
        self._peers.held += len(body)
        while len(call.partial) >= PREFIX.size and call.last is None and not call.paused:
            compressed, size = PREFIX.unpack_from(call.partial)
            end = PREFIX.size + size
            if compressed:
                call.finish(UNIMPLEMENTED, "compressed messages are not understood")
            elif size > HELD_BYTES:
                call.finish(RESOURCE_EXHAUSTED, f"a message is larger than {HELD_BYTES >> 20} MiB")
            elif len(call.partial) >= end:
                message = bytes(call.partial[PREFIX.size : end])
                del call.partial[:end]
                self._peers.held -= end
                self._release_budget(call)
                self._tell(call, call.received, message)
            else:
                break
        self._check_held(call)

    def resume(self, call: Call, act: Callable[[], None]) -> None:
        """End the pause of a call with this, and go on with what has come meanwhile."""
        call.paused = False
        call.was_paused = True
        self._tell(call, act)
        if call.number in self._calls:
            self._piece(call, b"")
            self._go_on(call)
        self._flush()

    def _all_received(self, call: Call) -> None:
        call.asked = True
        if call.last is None:
            self._tell(call, call.all_received)

    def _headers(self, flags: int, number: int, body: bytes) -> None:
        body = unpadded(body, flags)
        if flags & Flag.PRIORITIZED:
            body = body[5:]
        if flags & Flag.END_HEADERS:
            self._opened(flags, number, body)
        else:
            self._block = flags, number, bytearray(body)

    def _continuation(self, flags: int, number: int, body: bytes) -> None:
        before, begun, block = cast("tuple[int, int, bytearray]", self._block)
        if number != begun:
            raise Fault(Error.PROTOCOL_ERROR)
        block += body
        if len(block) > HEADER_BYTES or not (
            body or flags & Flag.END_HEADERS
        ):  # there could be any number of empty ones
            raise Fault(Error.ENHANCE_YOUR_CALM)
        if flags & Flag.END_HEADERS:
            self._block = None
            self._opened(before, number, bytes(block))

    def _opened(self, flags: int, number: int, block: bytes) -> None:
        """A call begins, or its last headers have come."""
        path = self._paths.read(block)
        if known := self._calls.get(number):
            if known.asked or not flags & Flag.END_STREAM:
                raise Fault(Error.PROTOCOL_ERROR)
            self._all_received(known)
        elif number <= self._newest or number % 2 == 0:
            self._check_known(number)
        elif self._leaving or len(self._calls) >= CALLS:
            self._newest = number
            self._out.append(reset(number, Error.REFUSED_STREAM))
        else:
            self._newest = number
            service = self._peers.services.get(path)
            call = service() if service else Call()
            call.connection, call.number, call.window = self, number, self._call_window
            self._calls[number] = call
            if service is None:
                call.finish(UNIMPLEMENTED, f"there is no {path.decode('latin-1')}")
            elif flags & Flag.END_STREAM:
                self._all_received(call)

    def _check_known(self, number: int) -> None:
        """A frame may come late, for a call that has ended here. There may be none for a call that has not begun."""
        if number > self._newest or number % 2 == 0:
            raise Fault(Error.PROTOCOL_ERROR)

    def _reset(self, _flags: int, number: int, body: bytes) -> None:
        check_size(body, 4)
        if call := self._calls.get(number):
            self._end(call)
        else:
            self._check_known(number)

    def _settings(self, flags: int, _number: int, body: bytes) -> None:
        if flags & Flag.ACK:
            self._paths.no_table()
            return
        if len(body) % SETTING.size:
            raise Fault(Error.FRAME_SIZE_ERROR)
        self._out.append(frame(Kind.SETTINGS, Flag.ACK, 0))  # before anything that only the new ones allow
        for name, value in SETTING.iter_unpack(body):
            if name == Setting.INITIAL_WINDOW_SIZE:
                more, self._call_window = value - self._call_window, value
                for call in list(self._calls.values()):
                    self._widen_call(call, more)
                if value > MOST:
                    raise Fault(Error.FLOW_CONTROL_ERROR)

    def _ping(self, flags: int, _number: int, body: bytes) -> None:
        check_size(body, 8)
        if not flags & Flag.ACK:
            self._out.append(frame(Kind.PING, Flag.ACK, 0, body))
        elif body == _LEAVING and not self._leaving:
            self._out.append(goaway(self._newest, Error.NO_ERROR))
            self._leaving = True

    def _goaway(self, _flags: int, _number: int, _body: bytes) -> None:
        self._leaving = True

    def _push(self, _flags: int, _number: int, _body: bytes) -> None:
        raise Fault(Error.PROTOCOL_ERROR)

    def _window_update(self, _flags: int, number: int, body: bytes) -> None:
        check_size(body, 4)
        more = int.from_bytes(body, "big") & MOST
        if not more:
            raise Fault(Error.PROTOCOL_ERROR)
        if number == 0:
            self._widen(more)
        elif known := self._calls.get(number):
            self._widen_call(known, more)
        else:
            self._check_known(number)


_ACTS = {
    Kind.DATA: Connection._data,  # noqa: SLF001 - here it is the same class
    Kind.HEADERS: Connection._headers,  # noqa: SLF001
    Kind.RST_STREAM: Connection._reset,  # noqa: SLF001
    Kind.SETTINGS: Connection._settings,  # noqa: SLF001
    Kind.PUSH_PROMISE: Connection._push,  # noqa: SLF001
    Kind.PING: Connection._ping,  # noqa: SLF001
    Kind.GOAWAY: Connection._goaway,  # noqa: SLF001
    Kind.WINDOW_UPDATE: Connection._window_update,  # noqa: SLF001
    Kind.CONTINUATION: Connection._continuation,  # noqa: SLF001
}
