"""Waiting for a service's first server, in threads and in event loops. While anybody waits, Redis is told of it, and Trimtab wakes the service."""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any

from trimtab.balancer.ticket import Ticket

if TYPE_CHECKING:
    from trimtab.balancer.base import BalancerBase

MAX_BLOCK_SECONDS = 3600.0
"""What threads can be told to sleep for has an end."""


class ServerWaiters:
    """Those who wait, each as what to call when there are servers."""

    def __init__(self) -> None:
        self._callbacks: dict[object, Callable[[], object]] = {}

    def __bool__(self) -> bool:
        return bool(self._callbacks)

    @contextmanager
    def one(self, callback: Callable[[], object]) -> Iterator[None]:
        """One more, for as long as the block lasts. Any thread may call it."""
        token = object()
        self._callbacks[token] = callback
        try:
            yield
        finally:
            self._callbacks.pop(token, None)

    def arrived(self) -> None:
        """There are servers."""
        for callback in list(self._callbacks.values()):
            with suppress(RuntimeError):  # its event loop was closed
                callback()


class PendingPick:
    """What `AsyncBalancer.pick(wait_seconds=...)` returns: `await` it for the ticket, or use it in `async with`, which gives the endpoint."""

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


def wait(balancer: BalancerBase, seconds: float) -> None:
    """Block until there is a server to send requests to, at most so long. Returns at once if there is one, or if nobody would tell of one.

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


async def wait_async(balancer: BalancerBase, seconds: float) -> None:
    """The same for asyncio, with either form of balancer."""
    deadline = _deadline(seconds)
    if not seconds or not balancer.lacks_servers():
        return
    available, loop = asyncio.Event(), asyncio.get_running_loop()
    with balancer.waiting.one(lambda: loop.call_soon_threadsafe(available.set)):
        while balancer.lacks_servers() and (remaining := deadline - time.monotonic()) > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(remaining):
                    await available.wait()
            available.clear()


def _deadline(seconds: float) -> float:
    if not 0 <= seconds < math.inf:
        raise ValueError(f"wait_seconds is {seconds}; it must be a finite number, 0 or more")
    return time.monotonic() + seconds
