"""A server's health: one state, derived from request outcomes and probes. This module does no I/O.

Outcomes come in as the failure score that all clients share through Redis. It counts 5xx, 429, cut streams, error
events, and the 4xx and unanswered requests that set a server apart from the others. The score decays, so only requests
can show that such a server has recovered. One that also fails the probe is down, and needs no requests for that.
"""

from __future__ import annotations

from enum import StrEnum
from math import inf

from trimtab.balancer.shared_state import MIN_FAILURES, EndpointStats
from trimtab_gateway.pool.progress import Progress

STALL_MEMORY_SECONDS = 2.0
"""How long a report of an overdue first token applies. Admission repeats it every second while it holds."""
TRIAL_SECONDS = 10.0
"""The time from a failure until a job may try the server again. Less finds a recovery sooner, and wastes attempts."""
NOT_PROBED = "not probed yet"


class HealthState(StrEnum):
    """The states of a server, from best to worst."""

    HEALTHY = "healthy"
    IMPLAUSIBLY_FAST = "implausibly_fast"
    """It ends requests so fast that it may not be serving them, and gets no more than an equal share."""
    FAILING = "failing"
    """Its requests have failed recently, which multiplies its cost."""
    STALLED = "stalled"
    """A first token is overdue, or only its peers answer. It gets only trials, unless all servers are stalled."""
    DOWN = "down"
    """It fails the probe, so it gets requests only if all servers do."""


class Health:
    """The health of one server.

    Args:
        is_proven: whether the server is known to have accepted connections. If not, it is down until a probe passes.

    Attributes:
        probe_error: why the last probe failed; empty if it passed or none was needed.
        needs_probe: whether something has happened that the next probe should look into.
    """

    __slots__ = ("_stalled_until", "_stats", "is_proven", "needs_probe", "probe_error", "progress", "state")

    def __init__(self, stats: EndpointStats, *, is_proven: bool) -> None:
        self._stats = stats
        self._stalled_until = -inf
        self.progress = Progress()
        self.is_proven = is_proven
        self.needs_probe = not is_proven
        self.probe_error = "" if is_proven else NOT_PROBED
        self.state = HealthState.HEALTHY if is_proven else HealthState.DOWN

    def record_probe(self, error: str) -> None:
        """Apply a probe's result. A server that comes back starts without its earlier failures."""
        if self.probe_error and not error:
            self._stats.forgive_failures()
            self.progress.record_restart()
        self.probe_error = error
        self.is_proven = self.is_proven or not error

    def record_stall(self, *, is_stalled: bool, now: float) -> None:
        """Note whether a request's first token is overdue."""
        self._stalled_until = now + STALL_MEMORY_SECONDS if is_stalled else -inf

    def update(self, now: float, *, is_implausibly_fast: bool) -> None:
        """Derive the state from all evidence."""
        if self.probe_error:
            self.state = HealthState.DOWN
        elif now < self._stalled_until or self.progress.is_stalled:
            self.state = HealthState.STALLED
        elif self._stats.fleet_failures(now) >= MIN_FAILURES:
            self.state = HealthState.FAILING
        elif is_implausibly_fast:
            self.state = HealthState.IMPLAUSIBLY_FAST
        else:
            self.state = HealthState.HEALTHY
