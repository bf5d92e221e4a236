"""Connections of asyncio belong to one event loop, and programs have many: `asyncio.run` for each call, Flask's and Django's views, tests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any

from redis.exceptions import RedisError


async def close(one: Any) -> None:
    """Close what was made for one loop."""
    await one.aclose()


async def let_go(client: Any) -> None:
    """Close the idle connections of a caller's client, which opens others when it is used again."""
    await client.connection_pool.disconnect(inuse_connections=False)


class PerLoop:
    """What is made at its first use in each event loop, and closed with it."""

    def __init__(self, make: Callable[[], Any], close: Callable[[Any], Awaitable[None]] = close) -> None:
        self._make = make
        self._close = close
        self._made: dict[asyncio.AbstractEventLoop, tuple[Any, AsyncGenerator[None]]] = {}
        self._last: tuple[Any, Any] = (None, None)

    def get(self) -> Any:
        """The one of the running loop."""
        loop = asyncio.get_running_loop()
        last, one = self._last
        if last is loop:
            return one
        if loop not in self._made:
            self._forget_closed()
            one = self._make()
            # What ends a loop, such as asyncio.run, first closes the asynchronous generators that have begun in it.
            closing = self._until_the_end(one)
            with contextlib.suppress(StopIteration):
                closing.__anext__().send(None)
            self._made[loop] = one, closing
        one = self._made[loop][0]
        self._last = loop, one
        return one

    async def aclose(self) -> None:
        """Close that of the running loop. The next use makes another."""
        self._last = (None, None)
        _, closing = self._made.pop(asyncio.get_running_loop(), (None, None))
        if closing is not None:
            await closing.aclose()

    async def _until_the_end(self, one: Any) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            with contextlib.suppress(
                RedisError, OSError
            ):  # a server that is gone, or does not answer the goodbye of TLS
                await self._close(one)

    def _forget_closed(self) -> None:
        for loop in list(self._made):
            if loop.is_closed():
                one, _ = self._made.pop(loop, (None, None))
                pool = getattr(one, "connection_pool", None)
                if pool is not None:  # its connections have ended with the loop
                    pool.reset()
