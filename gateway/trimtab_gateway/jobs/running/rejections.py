"""Judges whether a server's 404, 405 or 415 is a job's result or an outage. It has no clock and does no I/O."""

from collections import defaultdict
from dataclasses import dataclass
from math import inf

from trimtab_gateway.jobs.running.history import Attempt
from trimtab_gateway.jobs.running.outages import MAX_RECORDS

SERVING_SECONDS = 10.0
"""How long a success shows that its server works. More ends bad jobs sooner, and risks good ones in a new outage."""


@dataclass(slots=True)
class _Rejected:
    """One route's rejections by one server, with no success of that route since. Times are monotonic.

    Attributes:
        final_from: when the server first completed a job that it got after the first rejection.
    """

    first_at: float
    last_at: float
    final_from: float = inf
    final_until: float = -inf


class Rejections:
    """The routes that servers reject. An outage rejects all of them, so it has no success between two rejections."""

    def __init__(self) -> None:
        self._by_route: defaultdict[tuple[str, str], dict[str, _Rejected]] = defaultdict(dict)  # and then by server

    def record_success(self, attempt: Attempt) -> None:
        """Note that a job's route exists, and that its server works."""
        self._by_route.pop((attempt.lane.model, attempt.lane.route), None)
        for (model, _), by_server in self._by_route.items():
            rejected = by_server.get(attempt.server)
            if model != attempt.lane.model or rejected is None or attempt.sent_at < rejected.first_at:
                continue
            if attempt.sent_at - rejected.last_at > SERVING_SECONDS:
                del by_server[attempt.server]
            else:
                rejected.final_from = min(rejected.final_from, attempt.ended_at)
                rejected.final_until = attempt.ended_at + SERVING_SECONDS

    def record_rejection(self, attempt: Attempt) -> bool:
        """Note a rejection, and return whether its server serves other routes meanwhile."""
        if sum(map(len, self._by_route.values())) >= MAX_RECORDS:
            self.clear()
        by_server = self._by_route[attempt.lane.model, attempt.lane.route]
        rejected = by_server.setdefault(attempt.server, _Rejected(attempt.ended_at, attempt.ended_at))
        rejected.last_at = attempt.ended_at
        return rejected.final_from <= attempt.sent_at < rejected.final_until

    def clear(self) -> None:
        """Forget all routes."""
        self._by_route.clear()
