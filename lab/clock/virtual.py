"""Virtual time for tests: a clock that moves only when it is told to, and an event loop that runs on it.

    clock = VirtualClock()
    leader = LeaseLeader(kube, namespace="ops", identity="a", clock=clock)
    leader.start()
    clock.advance(60)  # returns once the background thread has done all that was due in that minute

Threads started with `start_thread` are *workers*. Time stands still until every worker is waiting on the clock or
has ended, so results do not depend on the speed of the machine. Any other thread is a *driver*: when it sleeps or
waits with a timeout, it moves the time forward itself.
"""

import asyncio
import heapq
import itertools
import math
import selectors
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from trimtab._clock import Clock

START = 1_800_000_000.0
"""The wall-clock time at which a virtual clock starts: 2027-01-15T08:00:00Z."""
MONOTONIC_START = 1024.0
"""Not zero, which some code uses for "never". A power of two keeps sums of halves and quarters exact."""
POLL_SECONDS = 0.002
"""Real time between an idle event loop's checks of whether another thread has moved the clock."""


@dataclass(order=True)
class _Timer:
    due: float
    sequence: int
    callback: Callable[[], object] = field(compare=False)
    cancelled: bool = field(default=False, compare=False)

    def cancel(self) -> None:
        self.cancelled = True


class VirtualClock(Clock):
    """A clock under the control of a test. Timers fire in order, each at exactly its due time."""

    def __init__(self, start: float = START) -> None:
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._monotonic = MONOTONIC_START
        self._wall_offset = start - MONOTONIC_START
        self._timers: list[_Timer] = []
        self._sequence = itertools.count()
        self._workers: set[threading.Thread] = set()
        self._busy_workers: set[threading.Thread] = set()
        self._listeners: list[Callable[[], object]] = []

    def time(self) -> float:
        """Return the virtual wall-clock time."""
        return self._monotonic + self._wall_offset

    def monotonic(self) -> float:
        """Return the virtual monotonic time."""
        return self._monotonic

    def cpu_time(self) -> float:
        """Return zero: computing takes no virtual time."""
        return 0.0

    @property
    def elapsed(self) -> float:
        """Virtual seconds since this clock was created."""
        return self._monotonic - MONOTONIC_START

    def sleep(self, seconds: float) -> None:
        """Block a worker until the time has passed; a driver advances the clock instead."""
        self.event().wait(seconds)

    def event(self) -> threading.Event:
        """Create an event whose `wait` timeout is in virtual time."""
        return _Event(self)

    def start_thread(self, target: Callable[[], object], name: str) -> threading.Thread:
        """Start a worker. It must block only on this clock, or on I/O that completes without time passing."""

        def work() -> None:
            try:
                target()
            finally:
                with self._changed:
                    self._workers.discard(thread)
                    self._busy_workers.discard(thread)
                    self._changed.notify_all()

        thread = threading.Thread(target=work, name=name, daemon=True)
        with self._changed:
            self._workers.add(thread)
            self._busy_workers.add(thread)
        thread.start()
        return thread

    def call_later(self, seconds: float, callback: Callable[[], object]) -> _Timer:
        """Schedule `callback`. It runs in the thread that advances the clock."""
        with self._changed:
            timer = _Timer(self._monotonic + max(0.0, seconds), next(self._sequence), callback)
            heapq.heappush(self._timers, timer)
        return timer

    def on_change(self, listener: Callable[[], object]) -> None:
        """Call `listener` whenever the time changes, before any timer fires: for a server that follows this clock."""
        self._listeners.append(listener)

    def advance(self, seconds: float) -> None:
        """Move forward by `seconds`, stopping at each timer until the workers are idle again."""
        self._run_until(self._monotonic + seconds, lambda: False)

    def fire_next_timer(self) -> None:
        """Jump to the next timer and fire it, without waiting for workers: for a caller blocked on a real socket.

        Raises:
            RuntimeError: no timer is set.
        """
        if not self._fire_one(math.inf):
            raise RuntimeError("no timer is set")

    def step_wall_clock(self, seconds: float) -> None:
        """Set the wall clock forward or back, as NTP or an operator would. Monotonic time is not affected."""
        self._wall_offset += seconds
        self._notify_listeners()

    def settle(self) -> None:
        """Block until every other worker is waiting on this clock or has ended."""
        with self._changed:
            self._changed.wait_for(lambda: self._busy_workers <= {threading.current_thread()})

    def _run_until(self, end: float, is_done: Callable[[], bool]) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: is_done() or self._busy_workers <= {threading.current_thread()})
            if is_done():
                return
            if not self._fire_one(end):
                self._move_to(end)
                return

    def _fire_one(self, end: float) -> bool:
        """Fire the earliest timer that is due by `end`; return whether there was one."""
        with self._changed:
            while self._timers and self._timers[0].cancelled:
                heapq.heappop(self._timers)
            if not self._timers or self._timers[0].due > end:
                return False
            timer = heapq.heappop(self._timers)
        self._move_to(timer.due)
        timer.callback()
        return True

    def _move_to(self, monotonic: float) -> None:
        with self._changed:
            if monotonic > self._monotonic:
                self._monotonic = monotonic
                self._notify_listeners()

    def _notify_listeners(self) -> None:
        for listener in self._listeners:
            listener()


class _Event(threading.Event):
    """An event that tells the clock which workers are waiting on it."""

    # The clock and its events are one mechanism, behind one lock.
    # ruff: noqa: SLF001

    def __init__(self, clock: VirtualClock) -> None:
        super().__init__()
        self._clock = clock
        self._woken = threading.Condition(clock._lock)  # its own, so that a timer does not rouse every idle worker
        self._waiting_workers: set[threading.Thread] = set()

    def set(self) -> None:
        with self._clock._changed:
            super().set()
            for worker in list(self._waiting_workers):
                self._wake(worker)
            self._clock._changed.notify_all()

    def wait(self, timeout: float | None = None) -> bool:
        clock = self._clock
        if threading.current_thread() in clock._workers:
            self._wait_as_worker(timeout)
        elif timeout is None or timeout == math.inf:
            super().wait()
        else:
            clock._run_until(clock.monotonic() + timeout, self.is_set)
        return self.is_set()

    def _wait_as_worker(self, timeout: float | None) -> None:
        clock = self._clock
        worker = threading.current_thread()
        with clock._changed:
            if self.is_set() or (timeout is not None and timeout <= 0):
                return
            timer = None if timeout is None else clock.call_later(timeout, lambda: self._wake(worker))
            self._waiting_workers.add(worker)
            clock._busy_workers.discard(worker)
            clock._changed.notify_all()
            self._woken.wait_for(lambda: worker not in self._waiting_workers)
            if timer is not None:
                timer.cancel()

    def _wake(self, worker: threading.Thread) -> None:
        with self._clock._changed:
            if worker in self._waiting_workers:
                self._waiting_workers.discard(worker)
                self._clock._busy_workers.add(worker)
                self._woken.notify_all()


class VirtualEventLoop(asyncio.SelectorEventLoop):
    """An event loop on a virtual clock, so that `asyncio.sleep` and `asyncio.timeout` are in virtual time.

    Args:
        auto_advance: jump to the loop's next timer whenever no task can run. Turn it off when tasks talk to another
            process, whose reply would otherwise always lose against a timeout; the test then advances the clock.
    """

    def __init__(self, clock: VirtualClock, *, auto_advance: bool = True) -> None:
        self._virtual_clock = clock
        self._virtual_selector = _Selector(clock, auto_advance=auto_advance)
        super().__init__(self._virtual_selector)

    def time(self) -> float:
        """Return the virtual monotonic time."""
        return self._virtual_clock.monotonic()

    async def advance(self, seconds: float) -> None:
        """Let `seconds` pass, running each of the loop's timers at its due time, even if `auto_advance` is off."""
        selector = self._virtual_selector
        auto_advance = selector.auto_advance
        selector.auto_advance = True
        try:
            await asyncio.sleep(seconds)
        finally:
            selector.auto_advance = auto_advance


class _Selector(selectors.DefaultSelector):
    def __init__(self, clock: VirtualClock, *, auto_advance: bool) -> None:
        super().__init__()
        self._clock = clock
        self.auto_advance = auto_advance

    def select(self, timeout: float | None = None) -> Any:
        if timeout is None or timeout <= 0:
            return super().select(timeout)
        if not self.auto_advance:
            return super().select(POLL_SECONDS)
        ready = super().select(0)
        if not ready:
            self._clock.advance(timeout)
        return ready
