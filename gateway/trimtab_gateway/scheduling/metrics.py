"""The counters of one service's scheduler. Counting is plain arithmetic; metrics are built only for a scrape."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from enum import StrEnum

from trimtab.balancer.shared_state import Ticket

PICK_SECONDS_BUCKETS = (0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.01, 0.05)
PICK_METHODS = ("prefix", "pinned", "load")


class Failure(StrEnum):
    """The classes of failed requests."""

    NO_SERVER = "no_server"
    RETRIED = "retried"
    REFUSED = "refused"
    SERVER_ERROR = "server_error"
    CLIENT_ERROR = "client_error"
    ERROR_EVENT = "error_event"
    CUT_STREAM = "cut_stream"
    UNANSWERED = "unanswered"


class Histogram:
    """Observations counted by bucket. The last count is for those above all bounds."""

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def observe(self, value: float) -> None:
        """Count one observation."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value


class PickerMetrics:
    """The choices and failures of one service."""

    def __init__(self) -> None:
        self.prompt_bytes = self.cached_bytes = 0
        self.pick_seconds = Histogram(PICK_SECONDS_BUCKETS)
        self.picks = dict.fromkeys(PICK_METHODS, 0)
        self.failures = Counter(dict.fromkeys(Failure, 0))
        self.unread_prompts = 0

    def count_pick(self, ticket: Ticket, seconds: float) -> None:
        """Count one choice of a server, which took this long."""
        self.pick_seconds.observe(seconds)
        placement = ticket.placement
        if placement is None:
            self.picks["load"] += 1
            return
        self.picks["pinned" if placement.is_pinned else "prefix"] += 1
        self.prompt_bytes += placement.prompt_bytes
        self.cached_bytes += placement.cached_bytes
