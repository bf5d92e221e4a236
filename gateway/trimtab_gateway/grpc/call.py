"""A gRPC call that one coroutine handles from its first message to its end.

The coroutine runs inside the transport's callbacks, and not in a task of its own, so a message is answered in the same
pass of the event loop. It may await `Call.receive`, a `Promise`, a task or `asyncio.sleep`. When the stream closes, the
coroutine is closed at its current `await`, which exits its context managers.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from functools import partial
from types import coroutine
from typing import Any, NamedTuple

from trimtab_gateway.grpc.stream import RESOURCE_EXHAUSTED, GrpcError, GrpcStream

_NEXT_MESSAGE = object()


class OutOfMemory(GrpcError):
    """The server has dropped data that the call had received. The handler may send a last message."""

    def __init__(self, reason: str) -> None:
        super().__init__(RESOURCE_EXHAUSTED, reason)


class Fragment(NamedTuple):
    """A part of a message that exceeds `max_message_bytes`, and is therefore not buffered."""

    data: bytes
    is_last: bool


class Call(GrpcStream):
    """Runs a handler. While that waits for anything but a message, the peer's messages are buffered.

    Attributes:
        on_pause: called whenever such a wait begins.
        must_drain: whether shutdown has to wait for this call.
    """

    def __init__(self, handle: Callable[[Call], Coroutine[Any, Any, None]]) -> None:
        super().__init__()
        self.on_pause: Callable[[], None] | None = None
        self.must_drain = False
        self._awaited: object = None
        self._is_running = False
        self._deferred: Callable[[], None] | None = None  # an end that the running handler has brought about itself
        self._handler = handle(self)
        self._advance(self._handler.send, None)

    @coroutine
    def receive(self) -> Generator[object, bytes | Fragment, bytes | Fragment]:
        """Wait for the peer's next message."""
        return (yield _NEXT_MESSAGE)

    @contextmanager
    def timeout(self, seconds: float) -> Iterator[None]:
        """Raise `TimeoutError` in the block after this time. `asyncio.timeout` works only in a task."""
        timer = asyncio.get_running_loop().call_later(seconds, lambda: self.interrupt(TimeoutError()))
        try:
            yield
        finally:
            timer.cancel()

    def interrupt(self, error: Exception) -> None:
        """Raise an exception at the handler's current `await`."""
        self.resume(partial(self._advance, self._handler.throw, error))

    def on_message(self, message: bytes) -> None:
        """Pass a message to the handler."""
        self._advance(self._handler.send, message)

    def on_oversized_message(self) -> None:
        """Let the message pass in fragments."""

    def on_skipped_bytes(self, data: bytes, *, is_last: bool) -> None:
        """Pass a fragment to the handler."""
        self._advance(self._handler.send, Fragment(data, is_last))

    def shed(self, reason: str) -> None:
        """Raise `OutOfMemory` in the handler, and then end the call."""
        if self._is_running:
            self._deferred = self._deferred or partial(self.shed, reason)
        elif self.trailers is None:
            self.paused = False
            self._advance(self._handler.throw, OutOfMemory(reason))
            self.finish()

    def on_stream_closed(self) -> None:
        """Close the handler."""
        if self._is_running:
            self._deferred = self.on_stream_closed
        else:
            self._awaited = self.on_pause = None
            self._handler.close()

    def needs_draining(self) -> bool:
        """Return whether closing the call would break a client's request."""
        return self.must_drain

    def _advance(self, step: Callable[[Any], Any], value: object) -> None:
        """Run the handler until it waits again."""
        self._is_running = True
        self._awaited = None
        try:
            self._awaited = awaited = step(value)
            if awaited is not _NEXT_MESSAGE:
                self.paused = True
                awaited.add_done_callback(self._on_done)
                if self.on_pause is not None:
                    self.on_pause()
        except StopIteration:
            self.finish()
        finally:
            self._is_running = False
        if self._deferred is not None:
            deferred, self._deferred = self._deferred, None
            deferred()

    def _on_done(self, awaited: object) -> None:
        """Continue the handler, unless it has been interrupted or closed in the meantime."""
        if awaited is self._awaited:
            self.resume(partial(self._advance, self._handler.send, None))
