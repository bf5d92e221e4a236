"""Virtual time for queues that talk to a real Redis.

Time moves only when the test calls `clock.advance`, or when the test's own call waits: `take(wait_seconds=...)`,
`idle`, or the pause before a retry. It never moves while a reply from Redis is outstanding, and background workers
never move it.

A wake-up from Redis makes a waiting `take` poll at whichever timer the clock has reached, and Redis rounds its answer
to milliseconds. So a test that asserts when `take` returns needs a lease whose third is a whole number of seconds.
"""

import asyncio
import selectors
import threading

from support.queue_forms import LoopThread

from lab.clock import POLL_SECONDS, VirtualClock

WAITING_FOR_REDIS = frozenset({"wait", "close", "set_limit"})
"""Methods that wait for a message from Redis, which would always lose against a timer in virtual time."""


def _in_test_thread():
    return threading.current_thread() is threading.main_thread()


class QueueClock(VirtualClock):
    """A virtual clock that the threads of `RequestQueue.work` cannot advance."""

    def event(self):
        """Create a virtual event, or for a thread of `work` one whose `wait` returns early, which `idle` tolerates."""
        return _Event(self, super().event())

    def is_driven_by_current_thread(self):
        """Return whether this thread waits in virtual time: the test itself, or one that the clock started."""
        return _in_test_thread() or threading.current_thread() in self._workers


class _Event:
    def __init__(self, clock, event):
        self._clock = clock
        self._event = event

    def __getattr__(self, name):
        return getattr(self._event, name)

    def wait(self, timeout=None):
        if self._clock.is_driven_by_current_thread():
            is_set = self._event.wait(timeout)
            if _in_test_thread():
                self._clock.settle()  # a wake-up from Redis can end the wait while a renewal is still running
            return is_set
        return threading.Event.wait(self._event, POLL_SECONDS)


class VirtualLoopThread(LoopThread):
    """An event loop on a virtual clock, which skips ahead to its next timer only on behalf of a call from the test."""

    def __init__(self, clock):
        self.exchanges_in_flight = 0
        self._test_is_waiting = False
        super().__init__(lambda: _Loop(clock, self._may_advance))

    def _may_advance(self):
        return self._test_is_waiting and not self.exchanges_in_flight

    def run(self, awaitable):
        """Return the result of a coroutine, advancing the clock whenever it only waits for time to pass."""
        if not _in_test_thread() or awaitable.__name__ in WAITING_FOR_REDIS:
            return super().run(awaitable)

        async def drive():
            self._test_is_waiting = True
            try:
                return await awaitable
            finally:
                self._test_is_waiting = False

        return super().run(drive())

    def track(self, link):
        """Hold the clock still while a script that was sent over `link` has not been answered."""
        evaluate = link.evaluate

        async def tracked(*arguments):
            self.exchanges_in_flight += 1
            try:
                return await evaluate(*arguments)
            finally:
                self.exchanges_in_flight -= 1

        link.evaluate = tracked


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self, clock, may_advance):
        self._clock = clock
        super().__init__(_Selector(clock, may_advance))

    def time(self):
        return self._clock.monotonic()


class _Selector(selectors.DefaultSelector):
    def __init__(self, clock, may_advance):
        super().__init__()
        self._clock = clock
        self._may_advance = may_advance

    def select(self, timeout=None):
        if timeout is None or timeout <= 0:
            return super().select(timeout)
        if not self._may_advance():
            return super().select(POLL_SECONDS)
        ready = super().select(0)
        if not ready:
            self._clock.advance(timeout)
        return ready
