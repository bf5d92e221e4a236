"""Logs a service's status line when it changes."""

import logging
from collections.abc import Sequence

from trimtab._outage_log import Outage

log = logging.getLogger("gateway")


class StatusLog:
    """The status of one service in the log. A status with problems is an outage, so its changes are rate-limited."""

    def __init__(self, policy: str) -> None:
        self._policy = policy
        self._outage = Outage()
        self._last_line = ""

    def update(self, summary: str, problems: Sequence[str], now: float) -> None:
        """Log the current status if it is news, or a reminder is due."""
        line = "; ".join([summary, *problems])
        has_changed = line != self._last_line
        if problems:
            is_due = self._outage.record_failure(line, now, has_changed=has_changed)
        else:
            self._outage.record_success(now)
            is_due = has_changed and not self._outage.is_open
        if is_due:
            self._last_line = line
            log.log(logging.WARNING if problems else logging.INFO, "%s: %s", self._policy, line)
