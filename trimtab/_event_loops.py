"""Connections of asyncio belong to one event loop, and programs have many: `asyncio.run` for each call, Flask's and Django's views, tests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any

from redis.exceptions import RedisError


async def close(resource: Any) -> None:
    """Close what was made for one loop."""
    await resource.aclose()


async def disconnect_idle(client: Any) -> None:
    """Close the idle connections of a caller's client, which opens others when it is used again."""
    await client.connection_pool.disconnect(inuse_connections=False)


class PerLoop:
    """What is made at its first use in each event loop, and closed with it."""

    def __init__(self, factory: Callable[[], Any], close: Callable[[Any], Awaitable[None]] = close) -> None:
        self._factory = factory
        self._close = close
        self._by_loop: dict[asyncio.AbstractEventLoop, tuple[Any, AsyncGenerator[None]]] = {}
        self._last: tuple[Any, Any] = (None, None)

    def get(self) -> Any:
        """The one of the running loop."""
        loop = asyncio.get_running_loop()
        last_loop, resource = self._last
        if last_loop is loop:
            return resource
        if loop not in self._by_loop:
            self._forget_closed()
            resource = self._factory()
            # What ends a loop, such as asyncio.run, first closes the asynchronous generators that have begun in it.
            closing = self._close_at_loop_shutdown(resource)
            with contextlib.suppress(StopIteration):
                closing.__anext__().send(None)
            self._by_loop[loop] = resource, closing
        resource = self._by_loop[loop][0]
        self._last = loop, resource
        return resource

    async def aclose(self) -> None:
        """Close that of the running loop. The next use makes another."""
        self._last = (None, None)
        _, closing = self._by_loop.pop(asyncio.get_running_loop(), (None, None))
        if closing is not None:
            await closing.aclose()

    async def _close_at_loop_shutdown(self, resource: Any) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            with contextlib.suppress(
                RedisError, OSError
            ):  # a server that is gone, or does not answer the goodbye of TLS
                await self._close(resource)

    def _forget_closed(self) -> None:
        for loop in list(self._by_loop):
            if loop.is_closed():
                resource, _ = self._by_loop.pop(loop, (None, None))
                pool = getattr(resource, "connection_pool", None)
                if pool is not None:  # its connections have ended with the loop
                    pool.reset()
