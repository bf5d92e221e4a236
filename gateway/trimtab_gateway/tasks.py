"""Helpers for the gateway's background tasks."""

from __future__ import annotations

import asyncio
from contextlib import suppress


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
