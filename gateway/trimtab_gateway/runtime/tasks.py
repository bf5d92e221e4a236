"""Helpers for the gateway's background tasks."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

STOP_SECONDS = 5.0
"""Time for the services to withdraw their counts and permits from Redis at shutdown."""


class BackgroundTasks:
    """Tasks that run until they are cancelled."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Callable[[], Awaitable[None]], redis: Any = None) -> asyncio.Task[None]:
        """Run a task, and close its Redis client, if it has one, when it ends."""

        async def run() -> None:
            """Do the work, then close the client."""
            try:
                await work()
            finally:
                with suppress(Exception):
                    await redis.aclose()

        task = asyncio.create_task(run())
        self._tasks.add(task)
        return task

    def check(self) -> None:
        """Forget the tasks that have ended. Raise an unexpected error of one, so that the picker is restarted."""
        for task in [task for task in self._tasks if task.done()]:
            self._tasks.remove(task)
            if not task.cancelled():
                task.result()

    async def stop(self) -> None:
        """Cancel all tasks, and give them time to clean up."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=STOP_SECONDS)


def is_cancelled() -> bool:
    """Return whether the current task has been cancelled. redis-py can swallow a cancellation during a timeout."""
    task = asyncio.current_task()
    return task is None or bool(task.cancelling())


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> None:
    """Wait until the event is set or the time has passed, and clear the event."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    event.clear()


def release_later(seconds: float, release: Callable[[], None]) -> None:
    """Call `release` after a delay; at once without a delay, or if a handler is closed after its event loop."""
    try:
        loop = asyncio.get_running_loop() if seconds else None
    except RuntimeError:
        loop = None
    if loop is None:
        release()
    else:
        loop.call_later(seconds, release)
