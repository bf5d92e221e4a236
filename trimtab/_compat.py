"""Standard library features of Python 3.11, with fallbacks for Python 3.10 and for a bug before 3.11.3."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from enum import Enum
from types import TracebackType
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

__all__ = ["Self", "StrEnum", "cancel", "cancelling", "exp2", "is_asyncio_runner", "timeout", "track_loop_shutdown"]

RECANCEL_SECONDS = 0.5
"""Interval at which an expired timeout cancels its task again. A shorter one also interrupts more cleanup code."""

_cancel_requests: WeakKeyDictionary[asyncio.Task[Any], int] = WeakKeyDictionary()
"""Pending cancellations by task, which Python 3.10 does not count itself."""


def _count_cancel_requests(task: asyncio.Task[Any], change: int) -> None:
    """Add `change` to a task's number of pending cancellations."""
    _cancel_requests[task] = _cancel_requests.get(task, 0) + change


class FallbackTimeout:
    """A replacement for `asyncio.timeout` that raises the built-in `TimeoutError`.

    Python 3.10 merges simultaneous cancellations, so an inner timeout, such as one in redis-py, can swallow ours.
    Therefore the task is cancelled repeatedly until it leaves the block.
    """

    def __init__(self, seconds: float | None) -> None:
        self._seconds = seconds
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[Any] | None = None
        self._expired_task: asyncio.Task[Any] | None = None

    async def __aenter__(self) -> Self:
        self._task = asyncio.current_task()
        if self._seconds is not None:
            self.reschedule(asyncio.get_running_loop().time() + self._seconds)
        return self

    def reschedule(self, when: float) -> None:
        """Move the deadline to this time of the event loop's clock."""
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._timer = self._task.get_loop().call_at(when, self._expire, self._task)

    def expired(self) -> bool:
        """Return whether the deadline has passed."""
        return self._expired_task is not None

    def _expire(self, task: asyncio.Task[Any]) -> None:
        """Cancel the task, and schedule another cancellation in case this one is swallowed."""
        if self._expired_task is None:
            self._expired_task = task
            _count_cancel_requests(task, 1)
        task.cancel()
        self._timer = task.get_loop().call_later(RECANCEL_SECONDS, self._expire, task)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._expired_task is not None:
            _count_cancel_requests(self._expired_task, -1)
            if isinstance(error, asyncio.CancelledError) and not _cancel_requests[self._expired_task]:
                raise TimeoutError from error
        if isinstance(error, asyncio.TimeoutError) and not isinstance(error, TimeoutError):
            raise TimeoutError from error


if sys.version_info >= (3, 11):
    from enum import StrEnum
    from math import exp2
    from typing import Self

    @asynccontextmanager
    async def cleanup_safe_timeout(seconds: float | None) -> AsyncIterator[asyncio.Timeout]:
        """Raise `TimeoutError` like `asyncio.timeout`, also in a task that is cleaning up after a cancellation.

        Before Python 3.11.3, `asyncio.timeout` raises `CancelledError` there. Debian 12 has 3.11.2.
        """
        task = asyncio.current_task()
        earlier_cancels = task.cancelling() if task else 0
        deadline = asyncio.timeout(seconds)
        try:
            async with deadline:
                yield deadline
        except asyncio.CancelledError as error:
            if deadline.expired() and task and task.cancelling() <= earlier_cancels:
                raise TimeoutError from error
            raise

    timeout = asyncio.timeout if sys.version_info >= (3, 11, 3) else cleanup_safe_timeout
else:
    if TYPE_CHECKING:
        from typing_extensions import Self
    else:
        Self = Any

    timeout = FallbackTimeout

    class StrEnum(str, Enum):
        """An enum whose members are strings, and are formatted as their values."""

        def __str__(self) -> str:
            return str(self.value)

    def exp2(exponent: float) -> float:
        """Return 2 raised to `exponent`."""
        return float(2.0**exponent)


def cancelling(task: asyncio.Task[Any]) -> int:
    """Return a task's number of pending cancellations. On Python 3.10, only those that this module knows of."""
    if sys.version_info >= (3, 11):
        return task.cancelling()
    return _cancel_requests.get(task, 0)


def cancel(task: asyncio.Task[Any]) -> None:
    """Cancel a task so that `cancelling` reports it, even if the `CancelledError` is swallowed."""
    if sys.version_info < (3, 11):
        _count_cancel_requests(task, 1)
    task.cancel()


def track_loop_shutdown(task: asyncio.Task[Any]) -> None:
    """Make `cancelling` report it when `asyncio.run` cancels all remaining tasks, including this one."""
    if sys.version_info < (3, 11):
        sentinel = task.get_loop().create_task(asyncio.Event().wait())
        sentinel.add_done_callback(lambda _: _count_cancel_requests(task, 1))
        task.add_done_callback(lambda _: sentinel.cancel())


def is_asyncio_runner(value: object) -> bool:
    """Return whether `value` is an `asyncio.Runner`, which Python 3.10 does not have."""
    return isinstance(value, getattr(asyncio, "Runner", ()))
