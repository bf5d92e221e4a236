"""An event loop in virtual time. Unlike the one in `lab.clock`, it has no threads or sockets, which makes it faster."""

import asyncio
import random
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from heapq import heappop, heappush
from itertools import count
from typing import Any

from lab.clock import MONOTONIC_START, START
from trimtab._clock import Clock


class _Handle:
    __slots__ = ("arguments", "callback", "context")

    def __init__(self, callback: Callable[..., object], arguments: tuple[Any, ...], context: Context | None) -> None:
        self.callback: Callable[..., object] | None = callback
        self.arguments = arguments
        self.context = context

    def cancel(self) -> None:
        self.callback = None


class VirtualLoop(asyncio.BaseEventLoop):
    """Jumps to the next timer whenever nothing can run. An exception in a callback ends the run."""

    def __init__(self) -> None:
        super().__init__()
        self._now = MONOTONIC_START
        self._due: deque[_Handle] = deque()
        self._timers: list[tuple[float, int, _Handle]] = []
        self._sequence = count()

    def time(self) -> float:
        """Return the virtual monotonic time."""
        return self._now

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> Any:  # type: ignore[override]  # untyped callbacks
        """Schedule a callback for the current instant."""
        handle = _Handle(callback, args, context)
        self._due.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]  # there is only one thread

    def call_at(self, when: float, callback: Any, *args: Any, context: Context | None = None) -> Any:  # type: ignore[override]  # untyped callbacks
        """Schedule a callback. Those for the same time run in the order of these calls."""
        handle = _Handle(callback, args, context)
        heappush(self._timers, (when, next(self._sequence), handle))
        return handle

    def call_later(self, delay: float, callback: Any, *args: Any, context: Context | None = None) -> Any:  # type: ignore[override]  # untyped callbacks
        """Schedule a callback after a delay."""
        return self.call_at(self._now + delay, callback, *args, context=context)

    def run_in_executor(self, _executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]  # untyped callbacks
        """Run a blocking function on the loop, in no time."""

        async def call() -> Any:
            return func(*args)

        return self.create_task(call())

    def _run_once(self) -> None:
        due = self._due
        while not due:
            if not self._timers:
                raise RuntimeError("deadlock: all tasks are waiting, and no timer is set")
            when, _, handle = heappop(self._timers)
            if handle.callback is not None:
                self._now = max(self._now, when)
                due.append(handle)
        while due:
            handle = due.popleft()
            if handle.callback is None:
                continue
            if handle.context is None:
                handle.callback(*handle.arguments)
            else:
                handle.context.run(handle.callback, *handle.arguments)


class LoopClock(Clock):
    """The time of the running event loop."""

    def __init__(self) -> None:
        self.monotonic = asyncio.get_running_loop().time  # type: ignore[method-assign]  # saves a call

    def time(self) -> float:
        """Return the virtual wall-clock time."""
        return self.monotonic() + (START - MONOTONIC_START)

    def cpu_time(self) -> float:
        """Return zero, because computing takes no virtual time."""
        return 0.0


def run[T](main: Coroutine[Any, Any, T], seed: int = 0) -> T:
    """Run a coroutine in virtual time. Raise the first exception that a background task has left unhandled."""
    unhandled: list[BaseException | None] = []
    random.seed(seed)  # the client library draws from the global generator
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.get_loop().set_exception_handler(lambda _, context: unhandled.append(context.get("exception")))
        result = runner.run(main)
        if error := next(filter(None, unhandled), None):
            raise error
    return result
