"""What a service is to a peer: gRPC calls, each with its messages and its end."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trimtab_gateway.grpc.connection import Connection

OK, NOT_FOUND, RESOURCE_EXHAUSTED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE = 0, 5, 8, 12, 13, 14


class Refused(Exception):
    """Ends a call with a gRPC status and a sentence."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class Call:
    """One call of a peer. What its messages mean is a subclass's to say; raising `Refused` ends it."""

    connection: Connection
    number: int
    window: int  # what the peer takes now

    def __init__(self) -> None:
        self.begun = False  # the answer's headers are sent
        self.asked = False  # the peer has sent all
        self.taken = 0  # bytes since the peer was last told to go on
        self.partial = bytearray()  # of a message
        self.waiting = bytearray()  # for the peer to take more
        self.last: bytes | None = None  # headers that end the answer
        self.paused = False  # what the peer sends is kept until `resume`
        self.was_paused = False
        self.wide = False  # its receive window has grown from FIRST_WINDOW to CALL_WINDOW

    def received(self, message: bytes) -> None:
        """One whole message."""
        raise NotImplementedError

    def all_received(self) -> None:
        """There will be no more messages."""
        self.finish()

    def ended(self) -> None:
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

    def resume(self, act: Callable[[], None]) -> None:
        """End a pause with this, and go on with what has come meanwhile."""
        self.connection.resume(self, act)

    def finish(self, status: int = OK, text: str = "") -> None:
        """End the answer."""
        self.connection.finish(self, status, text)


class Followers(set["Following"]):
    """Calls that last, and are answered anew whenever something has changed."""

    def look(self) -> None:
        """To be called often: answers those that something has changed for."""
        for call in list(self):
            call.look()

    def know(self) -> bool:
        """Whether all have said that they know the newest."""
        return all(call.knows() for call in self)

    def leave(self) -> None:
        """End them all."""
        for call in list(self):
            call.finish(UNAVAILABLE, "the picker ends")


class Following(Call):
    """One of them."""

    def __init__(self, followers: Followers) -> None:
        super().__init__()
        self._followers = followers

    def received(self, message: bytes) -> None:
        """Its question, or the next one. From now on it is answered."""
        self.ask(message)
        self._followers.add(self)
        self.look()

    def ended(self) -> None:
        """Nobody listens any more."""
        self._followers.discard(self)

    def ask(self, message: bytes) -> None:
        """Keep what is asked for."""
        raise NotImplementedError

    def look(self) -> None:
        """Answer if there is something new."""
        raise NotImplementedError

    def knows(self) -> bool:
        """Whether the peer has said that it knows what is newest; one that says nothing is taken to."""
        return True
