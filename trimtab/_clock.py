"""The source of time for the controller, the gateway and the queue's lease renewal.

Code that reads the time, waits or sets a timer takes a `Clock`, so that a test can pass in a virtual one.
"""

import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Protocol

from trimtab._timers import TIMERS


class Timer(Protocol):
    """A callback that is scheduled to run later."""

    def cancel(self) -> None:
        """Prevent the callback from running, unless it has already started."""


class Clock:
    """The operating system's clock, and the ways to wait on it."""

    def time(self) -> float:
        """Return the wall-clock time in seconds since the epoch. It may jump in either direction."""
        return time.time()

    def monotonic(self) -> float:
        """Return seconds since an arbitrary start. Use it for durations and deadlines, because it never jumps."""
        return time.monotonic()

    def cpu_time(self) -> float:
        """Return the CPU seconds that this process has used."""
        return time.process_time()

    def now(self) -> datetime:
        """Return the wall-clock time in UTC."""
        return datetime.fromtimestamp(self.time(), UTC)

    def sleep(self, seconds: float) -> None:
        """Block the calling thread for `seconds`."""
        time.sleep(seconds)

    def event(self) -> threading.Event:
        """Create an event whose `wait` timeout is measured on this clock."""
        return threading.Event()

    def start_thread(self, target: Callable[[], object], name: str) -> threading.Thread:
        """Start a daemon thread. A virtual clock stands still while such a thread has work to do."""
        thread = threading.Thread(target=target, name=name, daemon=True)
        thread.start()
        return thread

    def call_later(self, seconds: float, callback: Callable[[], object]) -> Timer:
        """Run `callback` after `seconds`, without blocking the caller."""
        return TIMERS.add(seconds, callback)


SYSTEM_CLOCK = Clock()
