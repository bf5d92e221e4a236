"""The replacement for `asyncio.timeout` that the client library uses on Python 3.10."""

import asyncio
import contextlib

import pytest

from trimtab import _compat


async def block(seconds):
    async with _compat.FallbackTimeout(seconds):
        await asyncio.Event().wait()


def test_expired_timeout_raises_the_builtin_timeout_error():
    with pytest.raises(TimeoutError):
        asyncio.run(block(0))


def test_timeout_fires_again_when_its_cancellation_is_swallowed(monkeypatch):
    monkeypatch.setattr(_compat, "RECANCEL_SECONDS", 0)

    async def swallow_once():
        async with _compat.FallbackTimeout(0):
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        asyncio.run(swallow_once())


@pytest.mark.parametrize("seconds", [None, 3600])
def test_cancellation_from_outside_is_not_turned_into_a_timeout(seconds):
    async def cancel_blocked_task():
        task = asyncio.create_task(block(seconds))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        return task.cancelled()

    assert asyncio.run(cancel_blocked_task())
