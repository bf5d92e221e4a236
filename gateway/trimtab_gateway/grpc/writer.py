"""The sending side of a gRPC server's HTTP/2 connection: flow control, buffering and batched writes."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from struct import Struct
from typing import Protocol
from urllib.parse import quote

from trimtab_gateway.grpc.budget import ReceiveBudget
from trimtab_gateway.grpc.frames import (
    DEFAULT_WINDOW_BYTES,
    MAX_FRAME_BYTES,
    MAX_INT31,
    ErrorCode,
    Flag,
    FrameKind,
    Http2Error,
    encode_headers,
    frame,
    rst_stream,
    window_update,
)
from trimtab_gateway.grpc.stream import INTERNAL, OK, GrpcError, GrpcStream

INITIAL_STREAM_WINDOW_BYTES = 1 << 14
"""A new stream's receive window. It bounds what a paused stream buffers; larger messages need the budget."""
LARGE_STREAM_WINDOW_BYTES = 1 << 20
"""The receive window of a stream that has been answered, while memory is plentiful."""
WIDEN_BELOW_BYTES = 8 << 20
"""Windows grow only while less than this is buffered or reserved, because a window cannot be taken back."""
MAX_BUFFERED_BYTES = 64 << 20
"""Limit on incomplete messages and unsent responses over all streams. Beyond it, streams are shed."""
MESSAGE_PREFIX = Struct(">BI")
"""Layout of a gRPC message's prefix: compression flag and length."""

_RESPONSE_HEADERS = ((":status", "200"), ("content-type", "application/grpc"))
_ENCODED_RESPONSE_HEADERS = encode_headers(*_RESPONSE_HEADERS)
_ENCODED_OK_TRAILERS = encode_headers(("grpc-status", "0"))


def _pending_message_bytes(stream: GrpcStream) -> int:
    """Return the full size of the message that a call is receiving, or 0 if that is not known yet."""
    if len(stream.receive_buffer) < MESSAGE_PREFIX.size:
        return 0
    size: int = MESSAGE_PREFIX.unpack_from(stream.receive_buffer)[1]
    return MESSAGE_PREFIX.size + size


class SharedMemory(Protocol):
    """The memory accounting that all connections of a server share."""

    buffered_bytes: int
    budget: ReceiveBudget


class ConnectionWriter(asyncio.Protocol):
    """The streams of one HTTP/2 connection and their outgoing frames. `Connection` adds the receiving side."""

    _transport: asyncio.Transport

    def __init__(self, memory: SharedMemory) -> None:
        self._memory = memory
        self._streams: dict[int, GrpcStream] = {}
        self._blocked_streams: dict[GrpcStream, None] = {}  # waiting for send window, in order
        self._pending_frames: list[bytes] = []
        self._send_window = self._initial_send_window = DEFAULT_WINDOW_BYTES
        self._reading = self._is_draining = self._closed = False

    def send(self, stream: GrpcStream, message: bytes) -> None:
        """Send one gRPC message on a stream, buffering whatever flow control does not allow yet."""
        if stream.trailers is not None or stream.stream_id not in self._streams:
            return
        if not stream.headers_sent:
            stream.headers_sent = True
            self._pending_frames.append(
                frame(FrameKind.HEADERS, Flag.END_HEADERS, stream.stream_id, _ENCODED_RESPONSE_HEADERS)
            )
        body = MESSAGE_PREFIX.pack(0, len(message)) + message
        size = len(body)
        if stream.send_buffer or size > stream.send_window or size > self._send_window or size > MAX_FRAME_BYTES:
            stream.send_buffer += body
            self._memory.buffered_bytes += size
            self._blocked_streams[stream] = None
            self._send_buffered(stream)
            self._shed_if_over_limit(stream)
        else:
            stream.send_window -= size
            self._send_window -= size
            self._pending_frames.append(frame(FrameKind.DATA, 0, stream.stream_id, body))
        self._flush()

    def finish(self, stream: GrpcStream, status: int, details: str) -> None:
        """End a stream with gRPC trailers. OK waits for buffered data to be sent; an error discards it."""
        if stream.trailers is not None or stream.stream_id not in self._streams:
            return
        if status == OK and stream.headers_sent:
            stream.trailers = _ENCODED_OK_TRAILERS
        else:
            headers = () if stream.headers_sent else _RESPONSE_HEADERS
            stream.trailers = encode_headers(
                *headers, ("grpc-status", str(status)), ("grpc-message", quote(details, safe=" ,:/'"))
            )
        if status != OK:
            self._discard_buffers(stream)
        if not stream.send_buffer:
            self._send_trailers(stream)
        self._flush()

    def _grow_connection_window(self, increment_bytes: int) -> None:
        """Grow the connection's send window, and send the data of the streams that were blocked."""
        self._send_window += increment_bytes
        if self._send_window > MAX_INT31:
            raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR)
        for stream in list(self._blocked_streams):
            self._send_buffered(stream)

    def _grow_stream_window(self, stream: GrpcStream, increment_bytes: int) -> None:
        """Grow one stream's send window, and send its buffered data."""
        stream.send_window += increment_bytes
        if stream.send_window > MAX_INT31:
            raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR)
        self._send_buffered(stream)

    def _send_buffered(self, stream: GrpcStream) -> None:
        """Send as much of a stream's buffered data as flow control allows, followed by its trailers if it is
        finished.
        """
        if stream not in self._blocked_streams:
            return
        while stream.send_buffer:
            size = min(len(stream.send_buffer), stream.send_window, self._send_window, MAX_FRAME_BYTES)
            if size <= 0:
                return
            self._pending_frames.append(frame(FrameKind.DATA, 0, stream.stream_id, bytes(stream.send_buffer[:size])))
            del stream.send_buffer[:size]
            stream.send_window -= size
            self._send_window -= size
            self._memory.buffered_bytes -= size
        del self._blocked_streams[stream]
        if stream.trailers is not None:
            self._send_trailers(stream)
        else:
            self._replenish_window(stream)

    def _replenish_window(self, stream: GrpcStream) -> None:
        """Replenish a call's receive window, unless it is paused or the peer is not reading its responses."""
        window = LARGE_STREAM_WINDOW_BYTES if stream.has_large_window else INITIAL_STREAM_WINDOW_BYTES
        if stream.consumed_bytes < window // 2 or stream.send_buffer or stream.trailers is not None or stream.paused:
            return
        extra_bytes = 0
        if not stream.has_large_window:
            message_bytes = _pending_message_bytes(stream)
            if self._may_widen(stream):
                stream.has_large_window = True
                self._send_window_update(stream, LARGE_STREAM_WINDOW_BYTES - INITIAL_STREAM_WINDOW_BYTES)
            elif message_bytes > INITIAL_STREAM_WINDOW_BYTES:
                if not self._memory.budget.reserve(stream, message_bytes):
                    return
                extra_bytes = message_bytes - len(stream.receive_buffer)
        self._send_window_update(stream, stream.consumed_bytes + extra_bytes)
        stream.consumed_bytes = -extra_bytes

    def _send_window_update(self, stream: GrpcStream, size: int) -> None:
        """Queue a WINDOW_UPDATE that lets the peer send `size` more bytes on a stream."""
        self._pending_frames.append(window_update(stream.stream_id, size))

    def _may_widen(self, stream: GrpcStream) -> bool:
        """Return whether a stream may get the large receive window: it was answered, never paused, and memory is
        free.
        """
        # Paused calls all resume together after a cold start, so they go through the budget message by message.
        if stream.max_message_bytes is not None and not stream.bytes_to_skip:
            return False  # so do the bodies that were asked for, which all arrive together in a burst
        committed_bytes = self._memory.buffered_bytes + self._memory.budget.reserved_bytes
        return stream.headers_sent and not stream.was_paused and committed_bytes < WIDEN_BELOW_BYTES

    def _release_budget(self, stream: GrpcStream) -> None:
        """Release a stream's receive budget, and open the windows of the streams that were waiting for it."""
        for admitted in self._memory.budget.release(stream):
            admitted.connection.replenish(admitted)

    def expect(self, stream: GrpcStream, size_bytes: int) -> None:
        """Grow a stream's receive window for a message that the next response asks for, if memory is spare."""
        if size_bytes > INITIAL_STREAM_WINDOW_BYTES and self._memory.budget.reserve_ahead(stream, size_bytes):
            self._send_window_update(stream, size_bytes)
            stream.consumed_bytes -= size_bytes

    def replenish(self, stream: GrpcStream) -> None:
        """Let the peer send the message that the budget has just admitted."""
        self._replenish_window(stream)
        self._flush()

    def _run_handler(self, stream: GrpcStream, callback: Callable[..., None], *message: bytes) -> None:
        """Call a stream's handler, and turn any exception into a gRPC error on that stream only."""
        try:
            callback(*message)
        except GrpcError as error:
            stream.finish(error.status, str(error))
        except Exception:
            logging.getLogger("gateway").exception("a call failed")
            stream.finish(INTERNAL, "internal error; see the picker's log")

    def _send_trailers(self, stream: GrpcStream) -> None:
        """Queue a stream's trailers and close it, with a reset if the peer is still sending."""
        self._pending_frames.append(
            frame(FrameKind.HEADERS, Flag.END_HEADERS | Flag.END_STREAM, stream.stream_id, stream.trailers or b"")
        )
        if not stream.half_closed:  # the peer need not send the rest
            self._pending_frames.append(rst_stream(stream.stream_id, ErrorCode.NO_ERROR))
        self._close_stream(stream)

    def _shed_if_over_limit(self, stream: GrpcStream) -> None:
        """Drop this stream's received data and end it, if the server buffers more than `MAX_BUFFERED_BYTES`."""
        if self._memory.buffered_bytes > MAX_BUFFERED_BYTES:
            self._memory.buffered_bytes -= len(stream.receive_buffer)
            stream.receive_buffer.clear()
            self._run_handler(stream, partial(stream.shed, f"messages hold more than {MAX_BUFFERED_BYTES >> 20} MiB"))

    def _close_stream(self, stream: GrpcStream) -> None:
        """Remove a stream from the connection, free its buffers and notify its handler."""
        if self._streams.pop(stream.stream_id, None) is not None:
            self._discard_buffers(stream)
            self._run_handler(stream, stream.on_stream_closed)

    def _close_all_streams(self) -> None:
        """Close every stream of this connection."""
        for stream in list(self._streams.values()):
            self._close_stream(stream)

    def _discard_buffers(self, stream: GrpcStream) -> None:
        """Discard a stream's send and receive buffers, and release their share of the memory budget."""
        self._memory.buffered_bytes -= len(stream.receive_buffer) + len(stream.send_buffer)
        stream.receive_buffer.clear()
        stream.send_buffer.clear()
        self._blocked_streams.pop(stream, None)
        self._release_budget(stream)

    def _flush(self) -> None:
        """Write all queued frames at once, unless a read is in progress. Close a draining connection that is empty."""
        if self._reading or self._closed:
            return
        if self._pending_frames:
            self._transport.write(b"".join(self._pending_frames))
            self._pending_frames.clear()
        if self._is_draining and not self._streams:
            self._closed = True
            self._transport.close()
