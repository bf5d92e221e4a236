"""Waiting for a service's first server. While anyone waits, the balancer requests a scale-up from zero."""

import asyncio
import math
import threading
import time
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import Any, Protocol

from trimtab.balancer.ticket import Ticket

MAX_BLOCK_SECONDS = 3600.0
"""The longest single wait of a thread, because `Event.wait` rejects very large timeouts."""


class ServerWaiters:
    """The callbacks of the callers that are waiting for a server. It is truthy while there are any."""

    def __init__(self) -> None:
        self._callbacks: dict[object, Callable[[], object]] = {}

    def __bool__(self) -> bool:
        return bool(self._callbacks)

    @contextmanager
    def one(self, callback: Callable[[], object]) -> Iterator[None]:
        """Register `callback` for the duration of the `with` block, to be called when servers become available."""
        token = object()
        self._callbacks[token] = callback
        try:
            yield
        finally:
            self._callbacks.pop(token, None)

    def arrived(self) -> None:
        """Call every waiter's callback, because servers are now available."""
        for callback in list(self._callbacks.values()):
            with suppress(RuntimeError):  # its event loop was closed
                callback()


class ServerSource(Protocol):
    """The part of a balancer that is needed to wait for a server."""

    @property
    def waiting(self) -> ServerWaiters:
        """The callers that are waiting for a server."""

    def lacks_servers(self) -> bool:
        """Return whether there is no server yet, but one may still arrive."""


class PendingPick:
    """A pick that first waits for a server. `await` yields its ticket, and `async with` yields the endpoint."""

    __slots__ = ("_pick", "_ticket")

    def __init__(self, pick: Callable[[], Coroutine[Any, Any, Ticket]]) -> None:
        self._pick = pick
        self._ticket: Ticket | None = None

    def __await__(self) -> Generator[Any, None, Ticket]:
        return self._pick().__await__()

    async def __aenter__(self) -> str:
        self._ticket = await self._pick()
        return self._ticket.endpoint

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._ticket is not None:
            self._ticket.__exit__(kind, error, trace)


def wait(balancer: ServerSource, seconds: float) -> None:
    """Block for up to `seconds` until the balancer has a server. Return at once if it is not syncing with Redis.

    Raises:
        ValueError: `seconds` is negative or not finite.
    """
    deadline = _deadline(seconds)
    if not seconds or not balancer.lacks_servers():
        return
    available = threading.Event()
    with balancer.waiting.one(available.set):
        while balancer.lacks_servers() and (remaining := deadline - time.monotonic()) > 0:
            available.wait(min(remaining, MAX_BLOCK_SECONDS))
            available.clear()


async def wait_async(balancer: ServerSource, seconds: float) -> None:
    """Wait asynchronously for up to `seconds` until the balancer has a server, unless it is not syncing with Redis."""
    deadline = _deadline(seconds)
    if not seconds or not balancer.lacks_servers():
        return
    available = asyncio.Event()
    loop = asyncio.get_running_loop()
    with balancer.waiting.one(lambda: loop.call_soon_threadsafe(available.set)):
        while balancer.lacks_servers() and (remaining := deadline - time.monotonic()) > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(remaining):
                    await available.wait()
            available.clear()


def _deadline(seconds: float) -> float:
    """Return the monotonic time `seconds` from now. Raise ValueError if `seconds` is negative or not finite."""
    if not 0 <= seconds < math.inf:
        raise ValueError(f"wait_seconds is {seconds}; it must be a finite number, 0 or more")
    return time.monotonic() + seconds
