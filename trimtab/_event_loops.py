"""Per-event-loop resources. An asyncio connection is bound to one loop, but a program may run many in turn."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any

from redis.exceptions import RedisError


async def close(resource: Any) -> None:
    """Close a resource by awaiting its `aclose()`."""
    await resource.aclose()


async def disconnect_idle(client: Any) -> None:
    """Close the idle connections of a caller's Redis client, which reconnects when it is used again."""
    await client.connection_pool.disconnect(inuse_connections=False)


class PerLoop:
    """A resource that is created on first use in each event loop, and closed when that loop shuts down."""

    def __init__(self, factory: Callable[[], Any], close: Callable[[Any], Awaitable[None]] = close) -> None:
        self._factory = factory
        self._close = close
        self._by_loop: dict[asyncio.AbstractEventLoop, tuple[Any, AsyncGenerator[None]]] = {}
        self._last: tuple[Any, Any] = (None, None)

    def get(self) -> Any:
        """Return the running event loop's resource, creating it on first use."""
        loop = asyncio.get_running_loop()
        last_loop, resource = self._last
        if last_loop is loop:
            return resource
        if loop not in self._by_loop:
            self._forget_closed()
            resource = self._factory()
            # asyncio.run() finalizes started async generators before it closes the loop, which gives us a hook.
            closing = self._close_at_loop_shutdown(resource)
            with contextlib.suppress(StopIteration):
                closing.__anext__().send(None)
            self._by_loop[loop] = resource, closing
        resource = self._by_loop[loop][0]
        self._last = loop, resource
        return resource

    async def aclose(self) -> None:
        """Close the running event loop's resource. The next `get` creates a new one."""
        self._last = (None, None)
        _, closing = self._by_loop.pop(asyncio.get_running_loop(), (None, None))
        if closing is not None:
            await closing.aclose()

    async def _close_at_loop_shutdown(self, resource: Any) -> AsyncGenerator[None]:
        """Yield once, and close the resource when the event loop finalizes this generator."""
        try:
            yield
        finally:
            # The server may be gone, or may not answer the TLS shutdown.
            with contextlib.suppress(RedisError, OSError):
                await self._close(resource)

    def _forget_closed(self) -> None:
        """Drop the resources of event loops that have been closed, and reset their connection pools."""
        for loop in list(self._by_loop):
            if loop.is_closed():
                resource, _ = self._by_loop.pop(loop, (None, None))
                pool = getattr(resource, "connection_pool", None)
                if pool is not None:  # its connections have ended with the loop
                    pool.reset()
