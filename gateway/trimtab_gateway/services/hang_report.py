"""Describes a service's hang, for the log and the dashboard."""

import logging
from typing import NamedTuple

from trimtab._outage_log import OutageLog
from trimtab_gateway.pool.hang import Hang

log = logging.getLogger("gateway")


class HangReport(NamedTuple):
    """A hang in words.

    Attributes:
        summary: a few words for a list.
        text: the evidence, and the next step.
    """

    summary: str
    text: str


def describe_hang(hang: Hang, in_flight: int, now: float, *, has_counts: bool = True) -> HangReport | None:
    """Describe a hang, if there is one. Without `has_counts`, the words say nothing about any tenant's requests."""
    if hang.since is None:
        return None
    silence = f"answered for {_format_duration(now - hang.since)}"
    counts = {"in flight": in_flight, "given up": hang.given_up} if has_counts else {}
    parts = [f"{count:,} {name}" for name, count in counts.items() if count]
    summary = ", ".join([*parts, f"none {silence}"]) if parts else f"no request {silence}"
    if hang.longest_seconds is None:
        reference = " (none has succeeded yet, so the model may only be slow)"
    else:
        reference = f" (recent responses took up to {_format_duration(hang.longest_seconds)})" if has_counts else ""
    step = "read the servers' logs, and restart those that are stuck; the next successful request clears this"
    return HangReport(summary, f"the service seems to hang: {summary}{reference}; {step}")


def _format_duration(seconds: float) -> str:
    """Return a duration in whole seconds, or in minutes if it is long."""
    return f"{max(seconds, 1.0):.0f} s" if seconds < 120 else f"{seconds / 60:,.0f} min"


class HangLog:
    """Logs the start and the end of each hang. In the status line, its changing figures would repeat it."""

    def __init__(self, policy: str) -> None:
        self._policy = policy
        self._outage_log = OutageLog(log)
        self._is_logged = False

    def update(self, report: HangReport | None, now: float) -> None:
        """Log what is new. Call this regularly."""
        if report is None:
            self._is_logged = False
            self._outage_log.succeeded("%s: the hang is over: a request has succeeded", self._policy, now=now)
        elif not self._is_logged:
            self._is_logged = True
            self._outage_log.failed("%s: %s", self._policy, report.text, now=now)
