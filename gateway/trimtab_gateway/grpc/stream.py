"""What a service is to a peer: gRPC calls, each with its messages and its end."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trimtab_gateway.grpc.connection import Connection

OK, NOT_FOUND, RESOURCE_EXHAUSTED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE = 0, 5, 8, 12, 13, 14


class GrpcError(Exception):
    """Ends a call with a gRPC status and a sentence."""

    def __init__(self, status: int, details: str) -> None:
        super().__init__(details)
        self.status = status


class GrpcStream:
    """One call of a peer. What its messages mean is a subclass's to say; raising `GrpcError` ends it."""

    connection: Connection
    stream_id: int
    send_window: int  # what the peer takes now

    def __init__(self) -> None:
        self.headers_sent = False  # the answer's headers are sent
        self.half_closed = False  # the peer has sent all
        self.consumed_bytes = 0  # bytes since the peer was last told to go on
        self.receive_buffer = bytearray()  # of a message
        self.send_buffer = bytearray()  # for the peer to take more
        self.trailers: bytes | None = None  # headers that end the answer
        self.paused = False  # what the peer sends is kept until `resume`
        self.was_paused = False
        self.has_large_window = False  # its receive window has grown from FIRST_WINDOW to CALL_WINDOW

    def on_message(self, message: bytes) -> None:
        """One whole message."""
        raise NotImplementedError

    def on_half_close(self) -> None:
        """There will be no more messages."""
        self.finish()

    def on_stream_closed(self) -> None:
        """It is over, for whatever reason."""

    def needs_draining(self) -> bool:
        """Return whether shutdown must wait for this call, because closing it would break a client's request."""
        return False

    def shed(self, reason: str) -> None:
        """End the call because the picker is buffering too much."""
        self.finish(RESOURCE_EXHAUSTED, reason)

    def send(self, message: bytes) -> None:
        """Answer with one message."""
        self.connection.send(self, message)

    def resume(self, action: Callable[[], None]) -> None:
        """End a pause with this, and go on with what has come meanwhile."""
        self.connection.resume(self, action)

    def finish(self, status: int = OK, details: str = "") -> None:
        """End the answer."""
        self.connection.finish(self, status, details)


class WatchRegistry(set["WatchStream"]):
    """Calls that last, and are answered anew whenever something has changed."""

    def push_updates(self) -> None:
        """To be called often: answers those that something has changed for."""
        for stream in list(self):
            stream.push_updates()

    def all_acknowledged(self) -> bool:
        """Whether all have said that they know the newest."""
        return all(stream.is_acknowledged() for stream in self)

    def close_all(self) -> None:
        """End them all."""
        for stream in list(self):
            stream.finish(UNAVAILABLE, "the picker ends")


class WatchStream(GrpcStream):
    """One of them."""

    def __init__(self, watches: WatchRegistry) -> None:
        super().__init__()
        self._watches = watches

    def on_message(self, message: bytes) -> None:
        """Its question, or the next one. From now on it is answered."""
        self.on_request(message)
        self._watches.add(self)
        self.push_updates()

    def on_stream_closed(self) -> None:
        """Nobody listens any more."""
        self._watches.discard(self)

    def on_request(self, message: bytes) -> None:
        """Keep what is asked for."""
        raise NotImplementedError

    def push_updates(self) -> None:
        """Answer if there is something new."""
        raise NotImplementedError

    def is_acknowledged(self) -> bool:
        """Whether the peer has said that it knows what is newest; one that says nothing is taken to."""
        return True
