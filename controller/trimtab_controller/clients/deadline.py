"""The time that a tick has left, from which every call to another system has its timeout; and calls that may hang all the same."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Generic, TypeVar

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_controller.errors import TimedOut

T = TypeVar("T")

FLOOR_SECONDS = 0.05  # a timeout of zero means "for ever" to some libraries


@dataclass(frozen=True, slots=True)
class Deadline:
    """A moment on the monotonic clock, so that a step of the wall clock neither shortens nor extends a tick."""

    at: float
    clock: Clock = SYSTEM_CLOCK

    @classmethod
    def after(cls, seconds: float, clock: Clock = SYSTEM_CLOCK) -> Deadline:
        """The deadline `seconds` from now."""
        return cls(clock.monotonic() + seconds, clock)

    def remaining_seconds(self) -> float:
        """Seconds left, never negative."""
        return max(0.0, self.at - self.clock.monotonic())

    def expired(self) -> bool:
        """Whether nothing is left."""
        return self.remaining_seconds() <= 0.0

    def cap(self, timeout_seconds: float) -> float:
        """The smaller of a call's own timeout and what is left, and never so small that it means "for ever"."""
        return max(FLOOR_SECONDS, min(timeout_seconds, self.remaining_seconds()))


class Background(Generic[T]):
    """Runs one call at a time in a daemon thread, so that neither a tick nor the end of the process waits for it.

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
        """Begin the call, unless the last one still runs: threads never pile up."""
        self._refused = self.busy()
        if not self._refused:
            self._last = Future()
            self._finished = self._clock.event()
            self._clock.start_thread(partial(_run, self._last, work, self._finished), f"call {self.system}")

    def busy(self) -> bool:
        """Whether the last call has not returned yet."""
        return not self._finished.is_set()

    def wait(self, deadline: Deadline) -> bool:
        """Wait for the last call until the deadline, and return whether it has finished."""
        return self._finished.wait(deadline.remaining_seconds())

    def result(self, deadline: Deadline) -> T:
        """What the call returned. It can be asked for once, as a large answer is not kept.

        Raises:
            TimedOut: it has not returned by the deadline, or one before it still has not.
            Exception: whatever the call raised.
        """
        call = self._last
        if call is None or self._refused:
            raise TimedOut(self.system, "still waiting for the last call")
        if not self.wait(deadline):
            raise TimedOut(self.system, "no answer within the tick")
        self._last = None
        return call.result()


def _run(call: Future[T], work: Callable[[], T], finished: threading.Event) -> None:
    try:
        call.set_result(work())
    except BaseException as error:  # noqa: BLE001 - raised again in the thread that asks for the result
        call.set_exception(error)
    finally:
        finished.set()
