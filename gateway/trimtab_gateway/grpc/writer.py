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

if TYPE_CHECKING:
    from trimtab_gateway.grpc.connection import GrpcServer

INITIAL_STREAM_WINDOW_BYTES = 1 << 14
"""A new call's receive window, and so what a request that waits for a cold start buffers here. Larger bodies need one more round trip."""
LARGE_STREAM_WINDOW_BYTES = 1 << 20
"""The receive window of a call that has its server, while memory is plentiful."""
WIDEN_BELOW_BYTES = 8 << 20
"""Windows grow only while less than this is buffered or reserved, because a window cannot be taken back."""
MAX_BUFFERED_BYTES = 64 << 20
"""Of all calls: messages that are not complete, and answers that a peer does not take yet."""
MESSAGE_PREFIX = Struct(">BI")
"""Of a message: whether it is compressed, and its length."""

_RESPONSE_HEADERS = ((":status", "200"), ("content-type", "application/grpc"))
_ENCODED_RESPONSE_HEADERS, _ENCODED_OK_TRAILERS = (
    encode_headers(*_RESPONSE_HEADERS),
    encode_headers(("grpc-status", "0")),
)


def _pending_message_bytes(stream: GrpcStream) -> int:
    """Return the full size of the message that a call is receiving, or 0 if that is not known yet."""
    if len(stream.receive_buffer) < MESSAGE_PREFIX.size:
        return 0
    size: int = MESSAGE_PREFIX.unpack_from(stream.receive_buffer)[1]
    return MESSAGE_PREFIX.size + size


class ConnectionWriter(asyncio.Protocol):
    """The calls of one peer, and what it gets. A subclass knows what the peer sends."""

    _transport: asyncio.Transport

    def __init__(self, server: GrpcServer) -> None:
        self._server = server
        self._streams: dict[int, GrpcStream] = {}
        self._blocked_streams: dict[GrpcStream, None] = {}  # for the peer to take more; in order
        self._pending_frames: list[bytes] = []
        self._send_window = self._initial_send_window = (
            DEFAULT_WINDOW_BYTES  # what the peer takes now: in all, and of a new call
        )
        self._reading = self._is_draining = self._closed = False

    def send(self, stream: GrpcStream, message: bytes) -> None:
        """One message of a call."""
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
            self._server.buffered_bytes += size
            self._blocked_streams[stream] = None
            self._send_buffered(stream)
            self._shed_if_over_limit(stream)
        else:
            stream.send_window -= size
            self._send_window -= size
            self._pending_frames.append(frame(FrameKind.DATA, 0, stream.stream_id, body))
        self._flush()

    def finish(self, stream: GrpcStream, status: int, details: str) -> None:
        """The end of a call's answer, after all that waits; a failure does not wait."""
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
        """The peer takes so many bytes more, of all calls together."""
        self._send_window += increment_bytes
        if self._send_window > MAX_INT31:
            raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR)
        for stream in list(self._blocked_streams):
            self._send_buffered(stream)

    def _grow_stream_window(self, stream: GrpcStream, increment_bytes: int) -> None:
        """The same, of one call."""
        stream.send_window += increment_bytes
        if stream.send_window > MAX_INT31:
            raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR)
        self._send_buffered(stream)

    def _send_buffered(self, stream: GrpcStream) -> None:
        """Send what waits, as far as the peer takes it."""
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
            self._server.buffered_bytes -= size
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
                if not self._server.budget.reserve(stream, message_bytes):
                    return
                extra_bytes = message_bytes - len(stream.receive_buffer)
        self._send_window_update(stream, stream.consumed_bytes + extra_bytes)
        stream.consumed_bytes = -extra_bytes

    def _send_window_update(self, stream: GrpcStream, size: int) -> None:
        self._pending_frames.append(window_update(stream.stream_id, size))

    def _may_widen(self, stream: GrpcStream) -> bool:
        # Paused calls all resume together after a cold start, so they go through the budget message by message.
        committed_bytes = self._server.buffered_bytes + self._server.budget.reserved_bytes
        return stream.headers_sent and not stream.was_paused and committed_bytes < WIDEN_BELOW_BYTES

    def _release_budget(self, stream: GrpcStream) -> None:
        for admitted in self._server.budget.release(stream):
            admitted.connection.replenish(admitted)

    def replenish(self, stream: GrpcStream) -> None:
        """Let the peer send the message that the budget has just admitted."""
        self._replenish_window(stream)
        self._flush()

    def _run_handler(self, stream: GrpcStream, callback: Callable[..., None], *message: bytes) -> None:
        """Nothing that goes wrong in one call may touch another."""
        try:
            callback(*message)
        except GrpcError as error:
            stream.finish(error.status, str(error))
        except Exception:
            logging.getLogger("gateway").exception("a call failed")
            stream.finish(INTERNAL, "the picker's log says more")

    def _send_trailers(self, stream: GrpcStream) -> None:
        self._pending_frames.append(
            frame(FrameKind.HEADERS, Flag.END_HEADERS | Flag.END_STREAM, stream.stream_id, stream.trailers or b"")
        )
        if not stream.half_closed:  # the peer need not send the rest
            self._pending_frames.append(rst_stream(stream.stream_id, ErrorCode.NO_ERROR))
        self._close_stream(stream)

    def _shed_if_over_limit(self, stream: GrpcStream) -> None:
        if self._server.buffered_bytes > MAX_BUFFERED_BYTES:
            self._server.buffered_bytes -= len(stream.receive_buffer)
            stream.receive_buffer.clear()
            self._run_handler(stream, partial(stream.shed, f"messages hold more than {MAX_BUFFERED_BYTES >> 20} MiB"))

    def _close_stream(self, stream: GrpcStream) -> None:
        if self._streams.pop(stream.stream_id, None) is not None:
            self._discard_buffers(stream)
            self._run_handler(stream, stream.on_stream_closed)

    def _close_all_streams(self) -> None:
        for stream in list(self._streams.values()):
            self._close_stream(stream)

    def _discard_buffers(self, stream: GrpcStream) -> None:
        """What is held of its messages and answers."""
        self._server.buffered_bytes -= len(stream.receive_buffer) + len(stream.send_buffer)
        stream.receive_buffer.clear()
        stream.send_buffer.clear()
        self._blocked_streams.pop(stream, None)
        self._release_budget(stream)

    def _flush(self) -> None:
        """One write for all that one read has brought."""
        if self._reading or self._closed:
            return
        if self._pending_frames:
            self._transport.write(b"".join(self._pending_frames))
            self._pending_frames.clear()
        if self._is_draining and not self._streams:
            self._closed = True
            self._transport.close()
