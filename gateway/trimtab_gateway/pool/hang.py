"""Whether a whole service hangs. This module is pure, and its times are monotonic.

`Progress` compares one server with its working peers, and takes its traffic away. Where no server works, the only
reference is the service's own past, and there is nowhere else to go, so a hang is only reported. It begins when nothing
is answered while a request is late or several are given up, and ends with the next success.
"""

from collections.abc import Iterable
from math import inf
from typing import NamedTuple

from trimtab_gateway.pool.response_times import ResponseTimes, late_seconds

UNKNOWN_LATE_SECONDS = 600.0
"""When a response is late if nothing says how long it takes. Less reports the first request of a slow model."""
GIVEN_UP_REQUESTS = 3
"""The requests that must be given up in one silence. Fewer take a single bad input for a hang."""
MIN_GIVEN_UP_SECONDS = 1.0
"""A client that leaves sooner has changed its mind. More misses the short timeouts of a quick model's clients."""
MAX_ROUTES = 256
"""The routes whose times are kept, which bounds the memory. The oldest is forgotten, and then counts as new."""


class Wait(NamedTuple):
    """A request for which a server shows no output.

    Attributes:
        route: as in `Attempt`.
        may_be_queued: whether the server is also sending a response whose progress the gateway cannot see.
    """

    route: object
    sent_at: float
    may_be_queued: bool = False


class Hang:
    """The evidence that one service hangs.

    Attributes:
        since: when the silence of the current hang began; None if there is no hang.
        given_up: the requests that were given up after an unusual wait, since the last sign of progress.
    """

    def __init__(self) -> None:
        self._times: dict[object, ResponseTimes] = {}
        self._progressed_at = -inf
        self._given_up_since = inf  # when the first of them began to wait on a server
        self.since: float | None = None
        self.given_up = 0

    @property
    def longest_seconds(self) -> float | None:
        """The time of the longest recent response on any route; None if there has been none."""
        return max((times.longest_seconds for times in self._times.values()), default=None)

    def record_success(self, route: object, seconds: float, began_at: float, now: float) -> None:
        """Note a successful request, whose response began at `began_at`, after the server was silent for `seconds`."""
        if self.since is not None and began_at <= self.since:
            return  # a stream that the hang has interrupted also looks complete when its client leaves
        self.since = None
        self._progressed_at = max(self._progressed_at, now)  # a download is reported late
        self._given_up_since = inf
        self.given_up = 0
        if times := self._times.get(route):
            times.record(seconds, now)
            return
        self._times[route] = ResponseTimes(seconds, now)
        if len(self._times) > MAX_ROUTES:
            del self._times[next(iter(self._times))]

    def record_output(self, at: float) -> None:
        """Note when a server last produced tokens, so that a long response is no silence."""
        if at > self._progressed_at and self.since is None:
            self._progressed_at = at
            self._given_up_since = inf
            self.given_up = 0

    def record_given_up(self, route: object, arrived_at: float, sent_at: float, now: float) -> None:
        """Note a request that has timed out, or whose client has left. Without a server, `sent_at` is infinite."""
        if self._is_overdue(route, arrived_at, now):
            self.given_up += 1
            self.record_unanswered(route, sent_at, now)

    def record_unanswered(self, route: object, sent_at: float, now: float) -> None:
        """Note an abandoned request or combined call that its server has not answered."""
        if self._is_overdue(route, sent_at, now):  # a wait in the gateway alone may be a cold start
            self._given_up_since = min(self._given_up_since, max(sent_at, self._progressed_at))
        if self.since is None and self.given_up >= GIVEN_UP_REQUESTS and self._given_up_since < inf:
            self.since = self._given_up_since

    def _is_overdue(self, route: object, waited_since: float, now: float) -> bool:
        """Return whether a wait has lasted unusually long without any progress."""
        times = self._times.get(route)
        usual_seconds = times.usual_seconds if times else 0.0
        return now - max(waited_since, self._progressed_at) > max(usual_seconds, MIN_GIVEN_UP_SECONDS)

    def check(self, waits: Iterable[Wait], target_seconds: float, now: float) -> None:
        """Begin a hang if one of these requests is late. The latency target stands in for unknown response times."""
        if self.since is not None or now - self._progressed_at <= late_seconds(0.0):
            return
        for wait in waits:
            silent_since = max(wait.sent_at, self._progressed_at)
            if now - silent_since > self._late_seconds(wait, target_seconds):
                self.since = silent_since
                return

    def _late_seconds(self, wait: Wait, target_seconds: float) -> float:
        times = self._times.get(wait.route)
        expected_seconds = times.longest_seconds if times else target_seconds
        if expected_seconds == inf:
            return UNKNOWN_LATE_SECONDS
        return max(late_seconds(expected_seconds), UNKNOWN_LATE_SECONDS if wait.may_be_queued else 0.0)
