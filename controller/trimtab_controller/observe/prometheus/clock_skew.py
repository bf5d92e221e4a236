"""Measure how far the controller's clock is from a Prometheus server's, so that queries can use the server's time.

The measurement is `time()`, which reads no sample, so a late store does not look like a wrong clock.
"""

import contextlib
import math
from collections.abc import Iterable

from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError
from trimtab_controller.model.problem import Problem
from trimtab_controller.observe.prometheus.client import SYSTEM, PrometheusServer
from trimtab_controller.observe.prometheus.promql import ScrapeInfo
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics

TOLERATED_SKEW_SECONDS = 30.0
"""A smaller skew is ignored. Lower also reports stores that evaluate queries a little in the past."""
CHECK_INTERVAL_SECONDS = 300.0
"""How long a measurement is reused. Shorter notices a step of the server's clock sooner, but costs more queries."""
JITTER_SECONDS = 5.0
"""A smaller change of a clock is ignored, because each correction restarts the detection of how metrics are stored."""


class ClockSkew:
    """The skew between the controller's clock and one server's."""

    def __init__(self, server: PrometheusServer) -> None:
        self.seconds = 0.0
        """How far the controller's clock is ahead; 0 if the skew is tolerated or unknown."""
        self._server = server
        self._next_check_at = -math.inf
        self._wall_clock_origin = 0.0
        """The wall clock minus the monotonic one at the last check. A change shows that the clock has been set."""

    def update(self, deadline: Deadline) -> bool:
        """Measure the skew if that is due, and return whether it has changed. A failure keeps the last value."""
        clock = self._server.clock
        origin = clock.time() - clock.monotonic()
        is_due = clock.monotonic() >= self._next_check_at or abs(origin - self._wall_clock_origin) > JITTER_SECONDS
        if not is_due or deadline.expired():
            return False
        self._next_check_at = clock.monotonic() + CHECK_INTERVAL_SECONDS
        self._wall_clock_origin = origin
        before = self.seconds
        with contextlib.suppress(DependencyError):
            # With all of the remaining time, a query that hangs would cost the tick its samples.
            self.seconds = self._measure(Deadline.after(deadline.remaining_seconds() / 2, clock))
        return self.seconds != before

    def translate_sample_times(self, results: Iterable[PolicyMetrics]) -> None:
        """Move the samples' timestamps to the controller's clock. A timestamp of 0 means "never", and stays."""
        for metrics in results:
            if self.seconds and (newest := metrics.values.get(ScrapeInfo.NEWEST)):
                metrics.values[ScrapeInfo.NEWEST] = {name: at and at + self.seconds for name, at in newest.items()}

    def list_problems(self) -> list[Problem]:
        """Return a warning with the next step while the clocks differ."""
        if not self.seconds:
            return []
        direction = "ahead of" if self.seconds > 0.0 else "behind"
        message = (
            f"{self._server.url}: the controller's clock is {abs(self.seconds):.0f} s {direction} this server's, so "
            "metrics are read at the server's time. Compare `date -u` on both machines, and fix the time "
            "synchronisation (NTP) of the wrong one"
        )
        return [Problem(SYSTEM, message, partial=True)]

    def _measure(self, deadline: Deadline) -> float:
        """Return the smallest skew that explains the server's answer, or the present one if that still does."""
        clock = self._server.clock
        asked_at = clock.time()
        server_time = self._server.current_time(deadline)
        # The server read its clock at some time during the query, so a slow query only widens the range.
        lowest = asked_at - server_time
        highest = clock.time() - server_time
        if lowest - JITTER_SECONDS <= self.seconds <= highest + JITTER_SECONDS:
            return self.seconds
        smallest = min(max(lowest, 0.0), highest)
        return smallest if abs(smallest) > TOLERATED_SKEW_SECONDS else 0.0
