"""The replacements for `asyncio.timeout` that the client library uses before Python 3.11.3."""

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


# The first is this Python's, and the second that of 3.11.0 to 3.11.2.
TIMEOUTS = {"timeout": _compat.timeout, "cleanup safe": getattr(_compat, "cleanup_safe_timeout", _compat.timeout)}


async def cancel_task_with_blocked_cleanup(make_timeout, seconds, cancels):
    async def work():
        try:
            await asyncio.Event().wait()
        finally:
            async with make_timeout(seconds):
                await asyncio.Event().wait()

    task = asyncio.create_task(work())
    for _ in range(cancels):
        await asyncio.sleep(0)
        task.cancel()
    await task


@pytest.mark.parametrize("name", TIMEOUTS)
def test_timeout_during_the_cleanup_of_a_cancelled_task_raises_timeout_error(name):
    with pytest.raises(TimeoutError):
        asyncio.run(cancel_task_with_blocked_cleanup(TIMEOUTS[name], seconds=0, cancels=1))


@pytest.mark.parametrize("name", TIMEOUTS)
def test_second_cancellation_during_cleanup_is_not_turned_into_a_timeout(name):
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(cancel_task_with_blocked_cleanup(TIMEOUTS[name], seconds=3600, cancels=2))
