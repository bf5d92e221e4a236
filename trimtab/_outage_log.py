"""Logs an outage when it starts, as a rare reminder, and when it ends. Every retry loop reports through this module.

There are no locks, because a fork could inherit one that is held. A race between threads only repeats a line.
"""

from __future__ import annotations

import asyncio
import logging
import re
from math import inf
from typing import ClassVar

from trimtab._clock import SYSTEM_CLOCK

REMINDER_SECONDS = 600.0
"""How often a lasting outage is logged again. Shorter is easier to notice, but noisier."""
STABLE_SECONDS = 60.0
"""How long a flapping dependency must work before its outage is over. Longer is quieter, but reports the end later."""
SPACING_SECONDS = 60.0
"""The least time between lines that can wait: the reminders of one process, and the further causes of one outage."""
IMMEDIATE_CAUSES = 3
"""The causes of one outage that are logged without that spacing. More cost lines if an error's text keeps changing."""

_DETAILS = re.compile(r"(?<![\w.-])(?![45]\d\d\b)[\w.-]*\d[\w.-]*")
"""Words that vary between retries: addresses, ids, counts and durations, but not an HTTP error status."""
_COMPARED_CHARACTERS = 1000


class Outage:
    """Decides which failures and successes of one repeated operation are worth a line. It has no clock.

    An operation that fails again soon after a recovery is flapping. That counts as one outage until it is stable,
    so the last line never claims that a failing operation works.

    Attributes:
        is_open: whether a failure has been reported, and its end has not.
        started_at: when the latest outage began.
    """

    def __init__(self) -> None:
        self.is_open = False
        self.started_at = -inf
        self._causes: set[str] = set()
        self._logged_at = -inf
        self._working_since = -inf
        """When the current run of successes began; infinite while the operation fails."""
        self._is_flapping = False

    def record_failure(self, message: str, now: float) -> bool:
        """Record a failure, and return whether it is news: the start of an outage, or another cause."""
        working_seconds = now - self._working_since
        self._working_since = inf
        if not self.is_open or working_seconds >= STABLE_SECONDS:
            self.is_open = True
            self.started_at = now
            self._is_flapping = working_seconds < STABLE_SECONDS
            self._causes = set()
        if len(self._causes) >= IMMEDIATE_CAUSES and now - self._logged_at < SPACING_SECONDS:
            return False
        cause = _DETAILS.sub("", message[:_COMPARED_CHARACTERS])
        if cause in self._causes:
            return False
        if len(self._causes) >= REMINDER_SECONDS / SPACING_SECONDS:
            self._causes.pop()  # bounds the memory
        self._causes.add(cause)
        self._logged_at = now
        return True

    def take_reminder(self, now: float) -> bool:
        """Return whether a failure that is no news should be logged as a reminder, and if so restart the interval."""
        if now - self._logged_at < REMINDER_SECONDS:
            return False
        self._logged_at = now
        return True

    def record_success(self, now: float) -> float | None:
        """Record a success. If it ends an outage, return how many seconds that lasted."""
        if not self.is_open:
            return None
        self._working_since = working_since = min(self._working_since, now)
        if self._is_flapping and now - working_since < STABLE_SECONDS:
            return None
        self.is_open = False
        return working_since - self.started_at


class OutageLog:
    """Writes the outages of one repeated operation to a logger. Report every failure and every success to it.

    Messages are formatted as by `logging`. `now` is a monotonic time, by default the event loop's or the system's.

    Args:
        level: the level of failures. A recovery is logged at INFO.
    """

    _reminded_at: ClassVar[float] = -inf
    """Many loops fail together when a dependency does, so they take turns with their reminders."""

    def __init__(self, log: logging.Logger, level: int = logging.WARNING) -> None:
        self._log = log
        self._level = level
        self._outage = Outage()

    def failed(
        self, message: str, *args: object, now: float | None = None, exc_info: BaseException | None = None
    ) -> None:
        """Log a failure if it starts an outage, has a new cause, or a reminder is due. A reminder has no traceback."""
        now = _monotonic() if now is None else now
        text = message % args if args else message
        if self._outage.record_failure(text, now):
            self._log.log(self._level, message, *args, exc_info=exc_info, stacklevel=2)
        elif abs(now - OutageLog._reminded_at) >= SPACING_SECONDS and self._outage.take_reminder(now):
            OutageLog._reminded_at = now
            minutes = (now - self._outage.started_at) / 60
            self._log.log(self._level, "%s (first seen %.0f minutes ago)", text, minutes, stacklevel=2)

    def succeeded(self, message: str, *args: object, now: float | None = None) -> None:
        """Log a success if it ends an outage."""
        if self._outage.is_open and self._outage.record_success(_monotonic() if now is None else now) is not None:
            self._log.info(message, *args, stacklevel=2)


def _monotonic() -> float:
    """Return the time of the running event loop, or else the system's."""
    try:
        return asyncio.get_running_loop().time()
    except RuntimeError:
        return SYSTEM_CLOCK.monotonic()
