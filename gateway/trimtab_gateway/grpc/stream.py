"""Base classes for gRPC call handlers: one object per stream, which receives messages and sends responses."""

from collections.abc import Callable
from typing import Protocol

# gRPC status codes
OK = 0
NOT_FOUND = 5
RESOURCE_EXHAUSTED = 8
UNIMPLEMENTED = 12
INTERNAL = 13
UNAVAILABLE = 14


class GrpcError(Exception):
    """An error that a handler raises to end its stream with a gRPC status."""

    def __init__(self, status: int, details: str) -> None:
        super().__init__(details)
        self.status = status


class StreamTransport(Protocol):
    """The operations that a stream needs from its HTTP/2 connection."""

    def send(self, stream: GrpcStream, message: bytes) -> None:
        """Send one gRPC message on a stream."""

    def finish(self, stream: GrpcStream, status: int, details: str) -> None:
        """End a stream with a gRPC status."""

    def resume(self, stream: GrpcStream, action: Callable[[], None]) -> None:
        """Unpause a stream, run `action`, and deliver its buffered messages."""

    def expect(self, stream: GrpcStream, size_bytes: int) -> None:
        """Grow a stream's receive window for a message that the next response asks for, if memory is spare."""

    def replenish(self, stream: GrpcStream) -> None:
        """Grow a stream's receive window so that the peer can continue sending."""


class GrpcStream:
    """One gRPC call. Subclasses handle its messages, and may raise `GrpcError` to end it."""

    connection: StreamTransport
    stream_id: int
    authority = b""  # the name by which the peer called this server first on the connection
    send_window: int  # bytes that flow control allows us to send
    max_message_bytes: int | None = None  # set while the call expects a body; see `on_oversized_message`

    def __init__(self) -> None:
        self.headers_sent = False
        self.half_closed = False  # the peer has finished sending
        self.consumed_bytes = 0  # received since the last WINDOW_UPDATE
        self.receive_buffer = bytearray()  # incomplete or undelivered messages
        self.send_buffer = bytearray()  # blocked by flow control
        self.trailers: bytes | None = None  # set once the response is finished
        self.bytes_to_skip = 0  # the rest of an oversized message
        self.paused = False  # incoming messages are buffered until `resume`
        self.was_paused = False
        self.has_large_window = False  # the receive window has grown beyond its initial size

    def on_message(self, message: bytes) -> None:
        """Handle one complete message from the client. Subclasses must override this."""
        raise NotImplementedError

    def on_oversized_message(self) -> None:
        """End the call, because a message exceeds `max_message_bytes`. If an override does not, it is skipped."""
        self.finish(RESOURCE_EXHAUSTED, "a message is too large")

    def on_skipped_bytes(self, data: bytes, *, is_last: bool) -> None:
        """Look at a part of an oversized message, which is not buffered. The default does nothing."""

    def on_half_close(self) -> None:
        """Finish the call with OK, now that the client has stopped sending."""
        self.finish()

    def on_stream_closed(self) -> None:
        """Clean up after the stream has closed for any reason. The default does nothing."""

    def needs_draining(self) -> bool:
        """Return whether shutdown must wait for this call, because closing it would break a client's request."""
        return False

    def shed(self, reason: str) -> None:
        """End the call because the server is buffering too much."""
        self.finish(RESOURCE_EXHAUSTED, reason)

    def send(self, message: bytes) -> None:
        """Send one serialized response message to the client."""
        self.connection.send(self, message)

    def resume(self, action: Callable[[], None]) -> None:
        """Unpause the stream, run `action`, and deliver the messages that were buffered during the pause."""
        self.connection.resume(self, action)

    def finish(self, status: int = OK, details: str = "") -> None:
        """End the call with a gRPC status code and message."""
        self.connection.finish(self, status, details)


class WatchRegistry(set["WatchStream"]):
    """The open long-lived streams that receive an update whenever the state changes."""

    def push_updates(self) -> None:
        """Let every watch stream send its pending update. Call this several times a second."""
        for stream in list(self):
            stream.push_updates()

    def all_acknowledged(self) -> bool:
        """Return whether every watching client has acknowledged the latest state."""
        return all(stream.is_acknowledged() for stream in self)

    def close_all(self) -> None:
        """End every watch stream with UNAVAILABLE, for shutdown."""
        for stream in list(self):
            stream.finish(UNAVAILABLE, "the picker is shutting down")


class WatchStream(GrpcStream):
    """A long-lived gRPC call that pushes updates to its client."""

    def __init__(self, watches: WatchRegistry) -> None:
        super().__init__()
        self._watches = watches

    def on_message(self, message: bytes) -> None:
        """Handle a watch request, register the stream for updates, and send any update that is already due."""
        self.on_request(message)
        self._watches.add(self)
        self.push_updates()

    def on_stream_closed(self) -> None:
        """Unregister the stream from further updates."""
        self._watches.discard(self)

    def on_request(self, message: bytes) -> None:
        """Handle a request message from the watching client. Subclasses must override this."""
        raise NotImplementedError

    def push_updates(self) -> None:
        """Send an update if the watched state has changed. Subclasses must override this."""
        raise NotImplementedError

    def is_acknowledged(self) -> bool:
        """Return whether the client has acknowledged the latest state. The default is True."""
        return True
