"""Deadlines from which calls derive their timeouts, and a background runner for calls that may hang regardless."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.errors import TimedOut

MIN_TIMEOUT_SECONDS = 0.05  # a timeout of zero means "for ever" to some libraries


@dataclass(frozen=True, slots=True)
class Deadline:
    """A point in time on the monotonic clock, unaffected by changes to the wall clock."""

    at: float
    clock: Clock = SYSTEM_CLOCK

    @classmethod
    def after(cls, seconds: float, clock: Clock = SYSTEM_CLOCK) -> Deadline:
        """Create a deadline `seconds` from now."""
        return cls(clock.monotonic() + seconds, clock)

    def remaining_seconds(self) -> float:
        """Return the seconds until the deadline, or 0 if it has passed."""
        return max(0.0, self.at - self.clock.monotonic())

    def expired(self) -> bool:
        """Return whether the deadline has passed."""
        return self.remaining_seconds() <= 0.0

    def cap(self, timeout_seconds: float) -> float:
        """Limit a timeout to the time remaining, but keep it above zero, which some libraries read as no timeout."""
        return max(MIN_TIMEOUT_SECONDS, min(timeout_seconds, self.remaining_seconds()))


class BackgroundCall[T]:
    """A runner of one call at a time in a daemon thread, so that a hung call blocks neither a tick nor exit.

    Args:
        system: the system that is called, as a user would name it.
    """

    def __init__(self, system: str, clock: Clock = SYSTEM_CLOCK) -> None:
        self.system = system
        self._clock = clock
        self._last: Future[T] | None = None
        self._finished = clock.event()
        self._finished.set()
        self._refused = False

    def start(self, work: Callable[[], T]) -> None:
        """Start `work` in a new thread, unless the previous call is still running."""
        self._refused = self.busy()
        if not self._refused:
            self._last = Future()
            self._finished = self._clock.event()
            self._clock.start_thread(partial(_run, self._last, work, self._finished), f"call {self.system}")

    def busy(self) -> bool:
        """Return whether the last call is still running."""
        return not self._finished.is_set()

    def wait(self, deadline: Deadline) -> bool:
        """Wait for the last call until the deadline, and return whether it has finished."""
        return self._finished.wait(deadline.remaining_seconds())

    def result(self, deadline: Deadline) -> T:
        """Wait for the call until the deadline, and return its result. The result can be taken only once.

        Raises:
            TimedOut: this call, or an earlier one, has not finished.
            Exception: whatever the call raised.
        """
        call = self._last
        if call is None or self._refused:
            raise TimedOut(self.system, "still waiting for the last call")
        if not self.wait(deadline):
            raise TimedOut(self.system, "no answer within the tick")
        self._last = None
        return call.result()


def _run[T](call: Future[T], work: Callable[[], T], finished: threading.Event) -> None:
    """Run `work`, store its result or exception in the future, and set the `finished` event."""
    try:
        call.set_result(work())
    except BaseException as error:  # noqa: BLE001 - raised again in the thread that asks for the result
        call.set_exception(error)
    finally:
        finished.set()
