"""One thread that waits for all of a process's timers. Nearly all are deadlines, and are cancelled before they fire."""

import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from math import inf

THREAD_NAME = "trimtab-timers"


@dataclass(eq=False, slots=True)
class PendingTimer:
    """A callback and its monotonic time."""

    due_at: float
    callback: Callable[[], object]
    owner: TimerThread

    def cancel(self) -> None:
        """Prevent the callback from running, unless it has already started."""
        self.owner.remove(self)


class TimerThread:
    """Starts on first use. A callback may block, so it gets a thread of its own once it is due."""

    def __init__(self) -> None:
        self._reset()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._condition = threading.Condition()
        self._timers: set[PendingTimer] = set()
        self._thread: threading.Thread | None = None
        self._wake_at = inf

    def add(self, seconds: float, callback: Callable[[], object]) -> PendingTimer:
        """Run a callback after a delay."""
        timer = PendingTimer(time.monotonic() + seconds, callback, self)
        with self._condition:
            self._timers.add(timer)
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(target=self._run, name=THREAD_NAME, daemon=True)
                self._thread.start()
            if timer.due_at < self._wake_at:
                self._condition.notify()
        return timer

    def remove(self, timer: PendingTimer) -> None:
        """Forget a timer, without waking the thread."""
        with self._condition:
            self._timers.discard(timer)

    def _run(self) -> None:
        with self._condition:
            while True:
                first = min(self._timers, key=lambda timer: timer.due_at, default=None)
                self._wake_at = first.due_at if first else inf
                remaining_seconds = self._wake_at - time.monotonic()
                if first is None or remaining_seconds > 0:
                    self._condition.wait(min(remaining_seconds, threading.TIMEOUT_MAX) if first else None)
                else:
                    threading.Thread(target=first.callback, daemon=True).start()
                    self._timers.remove(first)


TIMERS = TimerThread()
