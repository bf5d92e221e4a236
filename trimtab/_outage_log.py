"""Logs an outage when it starts, as a rare reminder, and when it ends. Every retry loop reports through this module.

There are no locks, because a fork could inherit one that is held. A race between threads only repeats a line.
"""

import asyncio
import logging
import re
from collections import deque
from math import inf
from typing import ClassVar

from trimtab._clock import SYSTEM_CLOCK

REMINDER_SECONDS = 600.0
"""How often a lasting outage is logged again. Shorter is easier to notice, but noisier."""
SPACING_SECONDS = 60.0
"""The interval of lines about a problem that keeps changing or returning. Longer is quieter, but delays news."""
BURST_LINES = 4
"""The lines that may come sooner than that. With fewer, a second restart would already count as flapping."""
MAX_CAUSES = 16
MAX_CAUSE_CHARACTERS = 1000
"""Bound the memory for the causes that have been logged."""

_DETAILS = re.compile(r"(?<![\w.-])(?![45]\d\d\b)[\w.-]*\d[\w.-]*")
"""Words that vary between retries: addresses, ids, counts and durations, but not an HTTP error status."""


class Outage:
    """Decides which failures and successes of one repeated operation are worth a line. It has no clock.

    Lines come from a token bucket. An outage whose start empties it is flapping, and ends only after `SPACING_SECONDS`
    without a failure. So the last line never claims that a failing operation works.

    Attributes:
        is_open: whether a failure has been reported, and its end has not.
        started_at: when the latest outage began.
        is_reminder: whether the latest line was a reminder.
    """

    _last_turn_at: ClassVar[float] = -inf
    """The process's last reminder. Many loops fail together when a dependency does, so they take turns."""

    def __init__(self, *, takes_turns: bool = True) -> None:
        self.is_open = False
        self.started_at = -inf
        self.is_reminder = False
        self._takes_turns = takes_turns
        self._causes: deque[str] = deque(maxlen=MAX_CAUSES)
        self._logged_at = -inf
        self._bucket_full_at = -inf
        self._working_since = inf
        self._is_flapping = False

    def record_failure(self, message: str, now: float, *, has_changed: bool = False) -> bool:
        """Record a failure, and return whether to log it: as the start, as another cause, or as a reminder.

        Args:
            has_changed: the message is news, even if it resembles an earlier one.
        """
        is_start = not self.is_open or now - self._working_since >= SPACING_SECONDS
        self._working_since = inf
        if is_start:
            self.is_open = True
            self.started_at = now
            self._causes = deque(maxlen=MAX_CAUSES)
        elif not self._has_token(now):
            return False
        cause = _DETAILS.sub("", message[:MAX_CAUSE_CHARACTERS])
        is_news = is_start or has_changed or cause not in self._causes
        if not (is_news or self._claim_reminder(now)):
            return False
        self._causes.append(cause)
        self.is_reminder = not is_news
        self._logged_at = now
        self._bucket_full_at = max(self._bucket_full_at, now) + SPACING_SECONDS
        if is_start:
            self._is_flapping = not self._has_token(now)
        return True

    def record_success(self, now: float) -> float | None:
        """Record a success. If it ends an outage, return how many seconds that lasted."""
        if not self.is_open:
            return None
        self._working_since = working_since = min(self._working_since, now)
        if self._is_flapping and now - working_since < SPACING_SECONDS:
            return None
        self.is_open = False
        return working_since - self.started_at

    def _has_token(self, now: float) -> bool:
        """Return whether the bucket allows another line."""
        return self._bucket_full_at - now <= (BURST_LINES - 1) * SPACING_SECONDS

    def _claim_reminder(self, now: float) -> bool:
        """Use up the process's turn and return True if a reminder is due."""
        if now - self._logged_at < REMINDER_SECONDS:
            return False
        if self._takes_turns:
            if abs(now - Outage._last_turn_at) < SPACING_SECONDS:  # event loops may have different clocks
                return False
            Outage._last_turn_at = now
        return True


class OutageLog:
    """Writes the outages of one repeated operation to a logger. Report every failure and every success to it.

    Messages are formatted as by `logging`. `now` is a monotonic time, by default the event loop's or the system's.
    """

    def __init__(self, log: logging.Logger, level: int = logging.WARNING) -> None:
        self._log = log
        self._level = level
        self._attempt_logged_at = -inf
        self._outage = Outage()

    @property
    def is_open(self) -> bool:
        """Whether a failure has been logged, and its end has not."""
        return self._outage.is_open

    def failed(
        self, message: str, *args: object, now: float | None = None, exc_info: BaseException | None = None
    ) -> bool:
        """Log a failure if it starts an outage, has a new cause, or a reminder is due. Return whether it was logged."""
        now = _monotonic() if now is None else now
        text = message % args if args else message
        outage = self._outage
        if not outage.record_failure(text if exc_info is None else f"{text}: {exc_info!r}", now):
            return False
        if outage.is_reminder:
            minutes = (now - outage.started_at) / 60
            self._log.log(self._level, "%s (first seen %.0f minutes ago)", text, minutes, stacklevel=2)
        else:
            self._log.log(self._level, message, *args, exc_info=exc_info, stacklevel=2)
        return True

    def succeeded(self, message: str, *args: object, now: float | None = None) -> None:
        """Log a success if it ends an outage: at INFO, or at the failures' level if only that one is shown."""
        if self._outage.is_open and self._outage.record_success(_monotonic() if now is None else now) is not None:
            level = min(self._level, logging.INFO) if self._log.isEnabledFor(logging.INFO) else self._level
            self._log.log(level, message, *args, stacklevel=2)

    def attempt_failed(self, message: str, *args: object, now: float | None = None) -> None:
        """Log a failure that deserves its own line, such as a job's. Call `reset` after each success.

        After `SPACING_SECONDS` without a success, one is logged in each such period, and the others only at DEBUG.
        """
        now = _monotonic() if now is None else now
        if self.failed(message, *args, now=now):
            self._attempt_logged_at = now
        elif now - self._outage.started_at < SPACING_SECONDS or now - self._attempt_logged_at >= SPACING_SECONDS:
            self._attempt_logged_at = now
            self._log.log(self._level, message, *args, stacklevel=2)
        else:
            self._log.debug(message, *args, stacklevel=2)

    def start(self, now: float) -> None:
        """Count the outage from a failure that is logged elsewhere, unless it has already begun."""
        if not self._outage.is_open:
            self._outage.record_failure("", now)

    def reset(self) -> None:
        """Forget the failures so far, without a line."""
        if self._outage.is_open:
            self._outage = Outage()


def _monotonic() -> float:
    """Return the time of the running event loop, or else the system's."""
    try:
        return asyncio.get_running_loop().time()
    except RuntimeError:
        return SYSTEM_CLOCK.monotonic()
