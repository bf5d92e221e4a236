"""gRPC calls over HTTP/2, the server's side: flow control, and a limit on everything that a peer may send.

Each request of Envoy is a call of its own, so what happens for each is kept short, with one write for all that a read has brought.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import cast

from trimtab_gateway.grpc.budget import ReceiveBudget
from trimtab_gateway.grpc.frames import (
    DEFAULT_WINDOW_BYTES,
    FRAME_HEADER,
    MAX_FRAME_BYTES,
    MAX_HEADER_BYTES,
    MAX_INT31,
    PREFACE,
    SETTING,
    ErrorCode,
    Flag,
    FrameKind,
    Http2Error,
    PathDecoder,
    Setting,
    check_size,
    frame,
    goaway,
    rst_stream,
    strip_padding,
    window_update,
)
from trimtab_gateway.grpc.stream import RESOURCE_EXHAUSTED, UNIMPLEMENTED, GrpcStream
from trimtab_gateway.grpc.writer import (
    INITIAL_STREAM_WINDOW_BYTES,
    MAX_BUFFERED_BYTES,
    MESSAGE_PREFIX,
    ConnectionWriter,
)

MAX_CONCURRENT_STREAMS = 10_000
"""At a time in one connection. Proxies open another one for more."""
CONNECTION_WINDOW_BYTES = 1 << 24
"""Bytes that a peer may send in all its calls before it is told to go on."""
HANDSHAKE_TIMEOUT_SECONDS, WRITE_TIMEOUT_SECONDS, IDLE_TIMEOUT_SECONDS = 10, 60, 600
"""A connection is closed when it says nothing at first, takes no answers, or has no calls for so long."""
MAX_AGE_SECONDS = 60
"""Age at which a connection gets GOAWAY; its open calls continue.

A gateway that connects through a Service otherwise keeps sending new requests to a terminating pod. A shorter age
leaves more of the pod's grace period to responses, and costs more handshakes.
"""

_DRAIN_PING = b"leaving!"


class GrpcServer:
    """All connections and what they share. `services` are the calls that can be made, by path."""

    def __init__(self, services: Mapping[bytes, Callable[[], GrpcStream]]) -> None:
        self.services = services
        self.connections: set[Connection] = set()
        self.buffered_bytes = 0
        self.budget = ReceiveBudget()

    def create_connection(self) -> Connection:
        """For the event loop: the protocol of one more connection."""
        return Connection(self)

    def check_timeouts(self) -> None:
        """To be called each second: lets go of connections that are of no use."""
        for connection in list(self.connections):
            connection.check_timeouts()


class Connection(ConnectionWriter):
    """One peer."""

    def __init__(self, server: GrpcServer) -> None:
        super().__init__(server)
        self._buffer = b""
        self._paths = PathDecoder()
        self._partial_headers: tuple[int, int, bytearray] | None = None  # headers that are not complete
        self._consumed_bytes = self._last_stream_id = self._silent_seconds = 0
        self._got_preface = self._paused = False
        self._age_seconds = 0
        self._sent_goaway = False
        self.names_servers = False
        """Whether this gateway says which server has answered. The picker finds out."""

    # The event loop's words

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Say what may be sent here."""
        self._transport = cast("asyncio.Transport", transport)
        self._server.connections.add(self)
        limits = (
            (Setting.HEADER_TABLE_SIZE, 0),
            (Setting.MAX_CONCURRENT_STREAMS, MAX_CONCURRENT_STREAMS),
            (Setting.INITIAL_WINDOW_SIZE, INITIAL_STREAM_WINDOW_BYTES),
            (Setting.MAX_HEADER_LIST_SIZE, MAX_HEADER_BYTES),
        )
        self._pending_frames.append(frame(FrameKind.SETTINGS, 0, 0, b"".join(SETTING.pack(*limit) for limit in limits)))
        self._pending_frames.append(window_update(0, CONNECTION_WINDOW_BYTES - DEFAULT_WINDOW_BYTES))
        self._flush()

    def connection_lost(self, _error: Exception | None) -> None:
        """All its calls have ended."""
        self._closed = True
        self._server.connections.discard(self)
        self._close_all_streams()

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
        self._silent_seconds, self._reading = 0, True
        try:
            self._buffer = self._process_frames(self._buffer + data if self._buffer else data)
        except Http2Error as error:
            self._pending_frames.append(goaway(self._last_stream_id, error.code))
            self._is_draining = True
            self._close_all_streams()
        finally:
            self._reading = False
        self._flush()

    # When to part

    def check_timeouts(self) -> None:
        """One more second has passed."""
        self._silent_seconds += 1
        self._age_seconds += 1
        if (
            (not self._got_preface and self._silent_seconds > HANDSHAKE_TIMEOUT_SECONDS)
            or (self._paused and self._silent_seconds > WRITE_TIMEOUT_SECONDS)
            or (not self._streams and self._silent_seconds > IDLE_TIMEOUT_SECONDS + HANDSHAKE_TIMEOUT_SECONDS)
        ):
            self.abort()
        elif self._age_seconds >= MAX_AGE_SECONDS:
            self.start_draining()

    def start_draining(self) -> None:
        """Ask the peer for no more calls. It may have sent some: they are served until it has answered the ping."""
        if self._sent_goaway or self._closed:
            return
        self._sent_goaway = True
        self._pending_frames += goaway(MAX_INT31), frame(FrameKind.PING, 0, 0, _DRAIN_PING)
        self._flush()

    def needs_draining(self) -> bool:
        """Return whether closing this connection would break a client's request."""
        return any(stream.needs_draining() for stream in self._streams.values())

    def abort(self) -> None:
        """Close it at once."""
        self._transport.abort()

    # What a peer sends

    def _process_frames(self, data: bytes) -> bytes:
        """The rest."""
        offset, size = 0, len(data)
        if not self._got_preface:
            if not PREFACE.startswith(data[: len(PREFACE)]):
                raise Http2Error(ErrorCode.PROTOCOL_ERROR)
            if size < len(PREFACE):
                return data
            self._got_preface, offset = True, len(PREFACE)
        while size - offset >= FRAME_HEADER.size:
            length_and_type, flags, stream_id = FRAME_HEADER.unpack_from(data, offset)
            begin, frame_type = offset + FRAME_HEADER.size, length_and_type & 0xFF
            end = begin + (length_and_type >> 8)
            if end - begin > MAX_FRAME_BYTES:
                raise Http2Error(ErrorCode.FRAME_SIZE_ERROR)
            if end > size:
                break
            if (self._partial_headers is not None) != (frame_type == FrameKind.CONTINUATION):
                raise Http2Error(ErrorCode.PROTOCOL_ERROR)
            if handler := _FRAME_HANDLERS.get(frame_type):  # others mean nothing here
                handler(self, flags, stream_id & MAX_INT31, data[begin:end])
            offset = end
        return data[offset:]

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        size, payload = len(payload), strip_padding(payload, flags)
        self._consumed_bytes += size
        if self._consumed_bytes >= CONNECTION_WINDOW_BYTES // 2:
            self._pending_frames.append(window_update(0, self._consumed_bytes))
            self._consumed_bytes = 0
        stream = self._streams.get(stream_id)
        if stream is None:
            self._require_opened(stream_id)
            return
        if stream.half_closed:
            raise Http2Error(ErrorCode.STREAM_CLOSED)
        stream.consumed_bytes += size
        if stream.trailers is None:
            if (
                not (stream.receive_buffer or stream.paused)
                and len(payload) >= MESSAGE_PREFIX.size
                and MESSAGE_PREFIX.unpack_from(payload) == (0, len(payload) - 5)
            ):
                self._run_handler(stream, stream.on_message, payload[MESSAGE_PREFIX.size :])
            elif payload:
                self._reassemble_messages(stream, payload)
        if flags & Flag.END_STREAM:
            self._half_close(stream)
        else:
            self._replenish_window(stream)

    def _reassemble_messages(self, stream: GrpcStream, payload: bytes) -> None:
        """Part of a message, or several."""
        stream.receive_buffer += payload
        self._server.buffered_bytes += len(payload)
        while len(stream.receive_buffer) >= MESSAGE_PREFIX.size and stream.trailers is None and not stream.paused:
            compressed, size = MESSAGE_PREFIX.unpack_from(stream.receive_buffer)
            end = MESSAGE_PREFIX.size + size
            if compressed:
                stream.finish(UNIMPLEMENTED, "compressed messages are not understood")
            elif size > MAX_BUFFERED_BYTES:
                stream.finish(RESOURCE_EXHAUSTED, f"a message is larger than {MAX_BUFFERED_BYTES >> 20} MiB")
            elif len(stream.receive_buffer) >= end:
                message = bytes(stream.receive_buffer[MESSAGE_PREFIX.size : end])
                del stream.receive_buffer[:end]
                self._server.buffered_bytes -= end
                self._release_budget(stream)
                self._run_handler(stream, stream.on_message, message)
            else:
                break
        self._shed_if_over_limit(stream)

    def resume(self, stream: GrpcStream, action: Callable[[], None]) -> None:
        """End the pause of a call with this, and go on with what has come meanwhile."""
        stream.paused = False
        stream.was_paused = True
        self._run_handler(stream, action)
        if stream.stream_id in self._streams:
            self._reassemble_messages(stream, b"")
            self._replenish_window(stream)
        self._flush()

    def _half_close(self, stream: GrpcStream) -> None:
        stream.half_closed = True
        if stream.trailers is None:
            self._run_handler(stream, stream.on_half_close)

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        payload = strip_padding(payload, flags)
        if flags & Flag.PRIORITIZED:
            payload = payload[5:]
        if flags & Flag.END_HEADERS:
            self._on_header_block(flags, stream_id, payload)
        else:
            self._partial_headers = flags, stream_id, bytearray(payload)

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        headers_flags, headers_stream_id, block = cast("tuple[int, int, bytearray]", self._partial_headers)
        if stream_id != headers_stream_id:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR)
        block += payload
        if len(block) > MAX_HEADER_BYTES or not (
            payload or flags & Flag.END_HEADERS
        ):  # there could be any number of empty ones
            raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM)
        if flags & Flag.END_HEADERS:
            self._partial_headers = None
            self._on_header_block(headers_flags, stream_id, bytes(block))

    def _on_header_block(self, flags: int, stream_id: int, block: bytes) -> None:
        """A call begins, or its last headers have come."""
        path = self._paths.read(block)
        if existing := self._streams.get(stream_id):
            if existing.half_closed or not flags & Flag.END_STREAM:
                raise Http2Error(ErrorCode.PROTOCOL_ERROR)
            self._half_close(existing)
        elif stream_id <= self._last_stream_id or stream_id % 2 == 0:
            self._require_opened(stream_id)
        elif self._is_draining or len(self._streams) >= MAX_CONCURRENT_STREAMS:
            self._last_stream_id = stream_id
            self._pending_frames.append(rst_stream(stream_id, ErrorCode.REFUSED_STREAM))
        else:
            self._last_stream_id = stream_id
            service = self._server.services.get(path)
            stream = service() if service else GrpcStream()
            stream.connection, stream.stream_id, stream.send_window = self, stream_id, self._initial_send_window
            self._streams[stream_id] = stream
            if service is None:
                stream.finish(UNIMPLEMENTED, f"there is no {path.decode('latin-1')}")
            elif flags & Flag.END_STREAM:
                self._half_close(stream)

    def _require_opened(self, stream_id: int) -> None:
        """A frame may come late, for a call that has ended here. There may be none for a call that has not begun."""
        if stream_id > self._last_stream_id or stream_id % 2 == 0:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR)

    def _on_rst_stream(self, _flags: int, stream_id: int, payload: bytes) -> None:
        check_size(payload, 4)
        if stream := self._streams.get(stream_id):
            self._close_stream(stream)
        else:
            self._require_opened(stream_id)

    def _on_settings(self, flags: int, _stream_id: int, payload: bytes) -> None:
        if flags & Flag.ACK:
            self._paths.disable_dynamic_table()
            return
        if len(payload) % SETTING.size:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR)
        self._pending_frames.append(
            frame(FrameKind.SETTINGS, Flag.ACK, 0)
        )  # before anything that only the new ones allow
        for name, value in SETTING.iter_unpack(payload):
            if name == Setting.INITIAL_WINDOW_SIZE:
                increment_bytes, self._initial_send_window = value - self._initial_send_window, value
                for stream in list(self._streams.values()):
                    self._grow_stream_window(stream, increment_bytes)
                if value > MAX_INT31:
                    raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR)

    def _on_ping(self, flags: int, _stream_id: int, payload: bytes) -> None:
        check_size(payload, 8)
        if not flags & Flag.ACK:
            self._pending_frames.append(frame(FrameKind.PING, Flag.ACK, 0, payload))
        elif payload == _DRAIN_PING and not self._is_draining:
            self._pending_frames.append(goaway(self._last_stream_id, ErrorCode.NO_ERROR))
            self._is_draining = True

    def _on_goaway(self, _flags: int, _stream_id: int, _payload: bytes) -> None:
        self._is_draining = True

    def _on_push_promise(self, _flags: int, _stream_id: int, _payload: bytes) -> None:
        raise Http2Error(ErrorCode.PROTOCOL_ERROR)

    def _on_window_update(self, _flags: int, stream_id: int, payload: bytes) -> None:
        check_size(payload, 4)
        increment_bytes = int.from_bytes(payload, "big") & MAX_INT31
        if not increment_bytes:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR)
        if stream_id == 0:
            self._grow_connection_window(increment_bytes)
        elif stream := self._streams.get(stream_id):
            self._grow_stream_window(stream, increment_bytes)
        else:
            self._require_opened(stream_id)


_FRAME_HANDLERS = {
    FrameKind.DATA: Connection._on_data,  # noqa: SLF001 - here it is the same class
    FrameKind.HEADERS: Connection._on_headers,  # noqa: SLF001
    FrameKind.RST_STREAM: Connection._on_rst_stream,  # noqa: SLF001
    FrameKind.SETTINGS: Connection._on_settings,  # noqa: SLF001
    FrameKind.PUSH_PROMISE: Connection._on_push_promise,  # noqa: SLF001
    FrameKind.PING: Connection._on_ping,  # noqa: SLF001
    FrameKind.GOAWAY: Connection._on_goaway,  # noqa: SLF001
    FrameKind.WINDOW_UPDATE: Connection._on_window_update,  # noqa: SLF001
    FrameKind.CONTINUATION: Connection._on_continuation,  # noqa: SLF001
}
