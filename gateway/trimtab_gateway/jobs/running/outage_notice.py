"""Tells the operator why jobs are not running: in the log, and through Redis in the command and the metrics."""

import logging
from collections.abc import Mapping
from math import inf

from trimtab._outage_log import OutageLog
from trimtab.queue import AsyncRequestQueue
from trimtab_gateway.jobs.lanes import Lane

INTERVAL_SECONDS = 2.0
"""A pause is reported once it has lasted this long, so that a few bad jobs in a row raise no alarm."""
VALID_SECONDS = 5 * INTERVAL_SECONDS
"""The notice of a gateway that was killed ends after this long."""

log = logging.getLogger("gateway")


class OutageNotice:
    """The notice for one queue."""

    def __init__(self, policy: str, queue: AsyncRequestQueue) -> None:
        self._policy = policy
        self._queue = queue
        self._paused_lanes: set[Lane] = set()
        self._is_shown = False
        self._outage_log = OutageLog(log)
        self.due_at = -inf

    async def update(self, reasons: Mapping[Lane, str], now: float) -> None:
        """Publish why some lanes are paused, or that none is. Call this at `due_at`."""
        self.due_at = now + INTERVAL_SECONDS
        lasting = sorted(self._paused_lanes & reasons.keys())
        self._paused_lanes = set(reasons)
        text = "; ".join(dict.fromkeys(_describe(lane, reasons[lane]) for lane in lasting))
        if text or self._is_shown:
            await self._queue.report_outage(text, VALID_SECONDS)
        if text:
            self._outage_log.failed(
                "jobs of %s stay queued until a server can run them: %.1000s", self._policy, text, now=now
            )
        else:
            self._outage_log.succeeded("jobs of %s are running again", self._policy, now=now)
        self._is_shown = bool(text)


def _describe(lane: Lane, reason: str) -> str:
    """Add the model to a reason."""
    return f"{reason} (model {lane.model[:100]!r})" if lane.model else reason
