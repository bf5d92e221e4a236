"""The receiving side of a gRPC server's HTTP/2 connection: frame parsing, flow control and limits on peers.

Envoy opens a stream for each request, so the per-stream path is short, and all responses to one read share one write.
"""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import cast

from trimtab_gateway.grpc.budget import LARGE_MESSAGE_BYTES, ReceiveBudget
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
"""Open streams per connection. Proxies open another connection when they need more."""
CONNECTION_WINDOW_BYTES = 1 << 24
"""The connection's receive window. A larger window needs fewer WINDOW_UPDATE frames."""
TURN_SECONDS = 0.02
"""The time after which a connection lets others run. A backlog must not delay Envoy's health check until it fails,
because Envoy would then send all held requests to the servers."""
HANDSHAKE_TIMEOUT_SECONDS = 10
"""Time for a new peer to complete TLS or send the HTTP/2 preface."""
WRITE_TIMEOUT_SECONDS = 60
"""Time after which a peer that does not read its responses is disconnected."""
IDLE_TIMEOUT_SECONDS = 600
"""Time after which a silent connection without streams is closed."""
MAX_AGE_SECONDS = 60
"""Age at which a connection gets GOAWAY; its open calls continue.

A gateway that connects through a Service otherwise keeps sending new requests to a terminating pod. A shorter age
leaves more of the pod's grace period to responses, and costs more handshakes.
"""

_DRAIN_PING = b"leaving!"


class GrpcServer:
    """The open connections and their shared memory budget. `services` maps each gRPC path to a stream factory.

    Args:
        monotonic: the clock that limits a connection's turn. By default, turns have no limit.
    """

    def __init__(
        self, services: Mapping[bytes, Callable[[], GrpcStream]], monotonic: Callable[[], float] = lambda: 0.0
    ) -> None:
        self.monotonic = monotonic
        self.services = services
        self.connections: set[Connection] = set()
        self.buffered_bytes = 0
        self.budget = ReceiveBudget()
        self._turns: dict[GrpcStream, tuple[float, Callable[[], None]]] = {}

    def turn_wait_seconds(self) -> float:
        """Return how long the next large message has waited for its turn; 0 if there is none."""
        return next((self.monotonic() - queued_at for queued_at, _ in self._turns.values()), 0.0)

    def await_turn(self, stream: GrpcStream, deliver: Callable[[], None]) -> None:
        """Have a large message delivered later. The event loop serves all other calls between two such messages."""
        if not self._turns:
            asyncio.get_running_loop().call_soon(self._take_turn)
        self._turns.setdefault(stream, (self.monotonic(), deliver))

    def _take_turn(self) -> None:
        """Deliver the large message that has waited longest."""
        _, deliver = self._turns.pop(next(iter(self._turns)))
        if self._turns:
            asyncio.get_running_loop().call_soon(self._take_turn)
        deliver()

    def create_connection(self) -> Connection:
        """Create the asyncio protocol for a newly accepted connection."""
        return Connection(self)

    def check_timeouts(self) -> None:
        """Close or drain the connections that have timed out. Call this once a second."""
        for connection in list(self.connections):
            connection.check_timeouts()


class Connection(ConnectionWriter):
    """An HTTP/2 connection from one gRPC client, which parses frames and dispatches them to streams."""

    def __init__(self, server: GrpcServer) -> None:
        super().__init__(server)
        self._server = server
        self._buffer = b""
        self._paths = PathDecoder()
        self._partial_headers: tuple[int, int, bytearray] | None = None  # headers that are not complete
        self._consumed_bytes = self._last_stream_id = self._silent_seconds = 0
        self._got_preface = self._paused = self._is_yielding = False
        self._age_seconds = 0
        self._sent_goaway = False

    # asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, and send the server's SETTINGS and initial receive window."""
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
        """Unregister the connection and close all its streams."""
        self._closed = True
        self._server.connections.discard(self)
        self._close_all_streams()

    def pause_writing(self) -> None:
        """Stop reading from a peer that is not reading its responses, to apply backpressure."""
        self._paused = True
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        """Resume reading now that the write buffer has drained."""
        self._paused = False
        if not (self._closed or self._is_yielding):
            self._transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        """Process all complete frames and buffer the remainder. Send GOAWAY on a protocol error."""
        if self._closed:
            return
        self._silent_seconds = 0
        if self._is_yielding:
            self._buffer += data
            return
        self._reading = True
        try:
            self._buffer = self._process_frames(self._buffer + data if self._buffer else data)
        except Http2Error as error:
            self._pending_frames.append(goaway(self._last_stream_id, error.code))
            self._is_draining = True
            self._close_all_streams()
        finally:
            self._reading = False
        self._flush()

    def _yield_turn(self) -> None:
        """Leave the remaining frames to the next pass of the event loop."""
        self._is_yielding = True
        self._transport.pause_reading()
        asyncio.get_running_loop().call_soon(self._continue_turn)

    def _continue_turn(self) -> None:
        """Process more of the buffered frames, and read again once there are none."""
        self._is_yielding = False
        self.data_received(b"")
        if not (self._closed or self._paused or self._is_yielding):
            self._transport.resume_reading()

    # Timeouts and shutdown

    def check_timeouts(self) -> None:
        """Count one more second, then abort the connection if it is stuck or idle, or drain it if it is too old."""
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
        """Begin a graceful shutdown with GOAWAY and PING. New streams are served until the PING is acknowledged."""
        if self._sent_goaway or self._closed:
            return
        self._sent_goaway = True
        self._pending_frames += goaway(MAX_INT31), frame(FrameKind.PING, 0, 0, _DRAIN_PING)
        self._flush()

    def needs_draining(self) -> bool:
        """Return whether closing this connection would break a client's request."""
        return any(stream.needs_draining() for stream in self._streams.values())

    def abort(self) -> None:
        """Close the connection immediately, discarding unsent data."""
        self._transport.abort()

    # Incoming frames

    def _process_frames(self, data: bytes) -> bytes:
        """Check the preface, dispatch each complete HTTP/2 frame in `data`, and return the unparsed remainder."""
        offset = 0
        size = len(data)
        if not self._got_preface:
            if not PREFACE.startswith(data[: len(PREFACE)]):
                raise Http2Error(ErrorCode.PROTOCOL_ERROR)
            if size < len(PREFACE):
                return data
            self._got_preface = True
            offset = len(PREFACE)
        monotonic = self._server.monotonic
        turn_ends_at = monotonic() + TURN_SECONDS
        while size - offset >= FRAME_HEADER.size:
            length_and_type, flags, stream_id = FRAME_HEADER.unpack_from(data, offset)
            frame_type = length_and_type & 0xFF
            begin = offset + FRAME_HEADER.size
            end = begin + (length_and_type >> 8)
            if end - begin > MAX_FRAME_BYTES:
                raise Http2Error(ErrorCode.FRAME_SIZE_ERROR)
            if end > size:
                break
            if (self._partial_headers is not None) != (frame_type == FrameKind.CONTINUATION):
                raise Http2Error(ErrorCode.PROTOCOL_ERROR)
            if handler := _FRAME_HANDLERS.get(frame_type):  # other frame types are ignored
                handler(self, flags, stream_id & MAX_INT31, data[begin:end])
            offset = end
            if offset < size and monotonic() > turn_ends_at:
                self._yield_turn()
                break
        return data[offset:]

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Handle a DATA frame: deliver or buffer its gRPC messages, and update the receive windows."""
        size = len(payload)  # padding counts towards flow control
        payload = strip_padding(payload, flags)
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
                not (stream.receive_buffer or stream.paused or stream.bytes_to_skip)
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

    def _reassemble_messages(self, stream: GrpcStream, payload: bytes, *, has_turn: bool = False) -> None:
        """Append `payload` to a stream's receive buffer, and deliver each complete gRPC message unless it is paused."""
        stream.receive_buffer += payload
        self._server.buffered_bytes += len(payload)
        while stream.receive_buffer and stream.trailers is None and not stream.paused:
            if stream.bytes_to_skip:
                self._skip_buffered(stream)
                continue
            if len(stream.receive_buffer) < MESSAGE_PREFIX.size:
                break
            compressed, size = MESSAGE_PREFIX.unpack_from(stream.receive_buffer)
            end = MESSAGE_PREFIX.size + size
            if compressed:
                stream.finish(UNIMPLEMENTED, "compressed messages are not supported")
            elif stream.max_message_bytes is not None and size > stream.max_message_bytes:
                stream.bytes_to_skip = end
                self._run_handler(stream, stream.on_oversized_message)
            elif size > MAX_BUFFERED_BYTES:
                stream.finish(RESOURCE_EXHAUSTED, f"a message is larger than {MAX_BUFFERED_BYTES >> 20} MiB")
            elif len(stream.receive_buffer) < end:
                break
            elif size > LARGE_MESSAGE_BYTES and stream.max_message_bytes is not None and not has_turn:
                self._server.await_turn(stream, partial(self._deliver_large_message, stream))
                break
            else:
                message = bytes(memoryview(stream.receive_buffer)[MESSAGE_PREFIX.size : end])
                del stream.receive_buffer[:end]
                self._server.buffered_bytes -= end
                self._release_budget(stream)
                self._run_handler(stream, stream.on_message, message)
        self._shed_if_over_limit(stream)

    def _deliver_large_message(self, stream: GrpcStream) -> None:
        """Deliver a message whose turn has come, unless its call has ended."""
        if stream.stream_id in self._streams:
            self._reassemble_messages(stream, b"", has_turn=True)
            self._flush()

    def _skip_buffered(self, stream: GrpcStream) -> None:
        """Show the stream the buffered part of an oversized message, and discard it."""
        data = bytes(stream.receive_buffer[: stream.bytes_to_skip])
        del stream.receive_buffer[: len(data)]
        self._server.buffered_bytes -= len(data)
        stream.bytes_to_skip -= len(data)
        self._run_handler(stream, partial(stream.on_skipped_bytes, data, is_last=not stream.bytes_to_skip))

    def resume(self, stream: GrpcStream, action: Callable[[], None]) -> None:
        """Unpause a stream, run `action`, and deliver the messages that were buffered during the pause."""
        stream.paused = False
        stream.was_paused = True
        self._run_handler(stream, action)
        if stream.stream_id in self._streams:
            self._reassemble_messages(stream, b"")
            self._replenish_window(stream)
        self._flush()

    def _half_close(self, stream: GrpcStream) -> None:
        """Record that the peer has finished sending on a stream, and notify the stream's handler."""
        stream.half_closed = True
        if stream.receive_buffer:  # the handler may end the call, so a large message cannot wait for its turn
            self._reassemble_messages(stream, b"", has_turn=True)
        if stream.trailers is None:
            self._run_handler(stream, stream.on_half_close)

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Handle a HEADERS frame: process the header block, or keep it until its CONTINUATION frames arrive."""
        payload = strip_padding(payload, flags)
        if flags & Flag.PRIORITIZED:
            payload = payload[5:]
        if flags & Flag.END_HEADERS:
            self._on_header_block(flags, stream_id, payload)
        else:
            self._partial_headers = flags, stream_id, bytearray(payload)

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Append a CONTINUATION frame to the pending header block, and process the block once it is complete."""
        headers_flags, headers_stream_id, block = cast("tuple[int, int, bytearray]", self._partial_headers)
        if stream_id != headers_stream_id:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR)
        block += payload
        if len(block) > MAX_HEADER_BYTES or not (
            payload or flags & Flag.END_HEADERS
        ):  # empty frames could go on for ever
            raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM)
        if flags & Flag.END_HEADERS:
            self._partial_headers = None
            self._on_header_block(headers_flags, stream_id, bytes(block))

    def _on_header_block(self, flags: int, stream_id: int, block: bytes) -> None:
        """Open a stream for the gRPC method in a complete header block, or treat the block as an open stream's
        trailers.
        """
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
            stream.connection = self
            stream.authority = self._paths.authority
            stream.stream_id = stream_id
            stream.send_window = self._initial_send_window
            self._streams[stream_id] = stream
            if service is None:
                stream.finish(UNIMPLEMENTED, f"unknown method {path.decode('latin-1')}")
            elif flags & Flag.END_STREAM:
                self._half_close(stream)

    def _require_opened(self, stream_id: int) -> None:
        """Raise Http2Error if the client never opened this stream. Late frames for a closed stream are allowed."""
        if stream_id > self._last_stream_id or stream_id % 2 == 0:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR)

    def _on_rst_stream(self, _flags: int, stream_id: int, payload: bytes) -> None:
        """Handle a RST_STREAM frame by closing the stream."""
        check_size(payload, 4)
        if stream := self._streams.get(stream_id):
            self._close_stream(stream)
        else:
            self._require_opened(stream_id)

    def _on_settings(self, flags: int, _stream_id: int, payload: bytes) -> None:
        """Apply and acknowledge the peer's SETTINGS, or note that it has acknowledged ours."""
        if flags & Flag.ACK:
            self._paths.disable_dynamic_table()
            return
        if len(payload) % SETTING.size:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR)
        self._pending_frames.append(frame(FrameKind.SETTINGS, Flag.ACK, 0))  # precedes frames that rely on them
        for name, value in SETTING.iter_unpack(payload):
            if name == Setting.INITIAL_WINDOW_SIZE:
                increment_bytes = value - self._initial_send_window
                self._initial_send_window = value
                for stream in list(self._streams.values()):
                    self._grow_stream_window(stream, increment_bytes)
                if value > MAX_INT31:
                    raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR)

    def _on_ping(self, flags: int, _stream_id: int, payload: bytes) -> None:
        """Acknowledge a PING, or send the final GOAWAY when the peer acknowledges the PING of a graceful shutdown."""
        check_size(payload, 8)
        if not flags & Flag.ACK:
            self._pending_frames.append(frame(FrameKind.PING, Flag.ACK, 0, payload))
        elif payload == _DRAIN_PING and not self._is_draining:
            self._pending_frames.append(goaway(self._last_stream_id, ErrorCode.NO_ERROR))
            self._is_draining = True

    def _on_goaway(self, _flags: int, _stream_id: int, _payload: bytes) -> None:
        """Handle a GOAWAY frame: close the connection once its open streams have finished."""
        self._is_draining = True

    def _on_push_promise(self, _flags: int, _stream_id: int, _payload: bytes) -> None:
        """Reject a PUSH_PROMISE frame as a protocol error, because clients may not send one."""
        raise Http2Error(ErrorCode.PROTOCOL_ERROR)

    def _on_window_update(self, _flags: int, stream_id: int, payload: bytes) -> None:
        """Handle a WINDOW_UPDATE frame by growing the send window of the connection or of one stream."""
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
    FrameKind.DATA: Connection._on_data,  # noqa: SLF001 - the dispatch table of Connection
    FrameKind.HEADERS: Connection._on_headers,  # noqa: SLF001
    FrameKind.RST_STREAM: Connection._on_rst_stream,  # noqa: SLF001
    FrameKind.SETTINGS: Connection._on_settings,  # noqa: SLF001
    FrameKind.PUSH_PROMISE: Connection._on_push_promise,  # noqa: SLF001
    FrameKind.PING: Connection._on_ping,  # noqa: SLF001
    FrameKind.GOAWAY: Connection._on_goaway,  # noqa: SLF001
    FrameKind.WINDOW_UPDATE: Connection._on_window_update,  # noqa: SLF001
    FrameKind.CONTINUATION: Connection._on_continuation,  # noqa: SLF001
}
