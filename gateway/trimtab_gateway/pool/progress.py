"""Whether a server still answers, and how long it needs for a request that was given up. This module is pure.

Envoy closes a server's connection when the client leaves, so the end of that work is never seen. Both questions are
therefore answered from the recent response times of the same route. Times are monotonic.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import inf
from statistics import fmean, median_low

SAMPLES = 32
"""The requests that are kept for each server. More describe rare lengths better, and follow a change later."""
MAX_GUESS_SECONDS = 60.0
"""The longest remaining time that is assumed before the first response. More idles a server that stops."""
SIMILAR_SHARE = 0.5
"""A request that took this part of another's time was about as long. Less finds a hang later."""
UNPROVEN_SIMILAR_SHARE = 0.25
"""The same for a server that has never answered on the route, and may simply be slower than its peers."""
ORDINARY_PROBABILITY = 0.25
"""A wait that is more common than this shows only an impatient client. More lets many such clients add up."""
STALL_PROBABILITY = 1e-4
"""A server is stalled once a healthy one would be this unlikely to leave the same requests unanswered."""
MIN_PROBABILITY = 0.03
"""Any one request may be an exception, so it takes at least three to stall a server."""
OVERDUE_FACTOR = 10.0
MIN_OVERDUE_SECONDS = 30.0
"""A request whose client keeps waiting stalls a silent server after this time, and that multiple of the longest."""


@dataclass(slots=True, eq=False)
class Attempt:
    """A request on a server.

    Attributes:
        route: the same object for all requests whose times are comparable; None if its time says nothing.
        seconds: the time until its response began, or until it was given up.
    """

    route: object
    sent_at: float
    seconds: float = 0.0
    is_answered: bool = False


class Progress:
    """One server's inference requests.

    Attributes:
        answered_at: when its last successful response began.
    """

    def __init__(self) -> None:
        self._open: dict[Attempt, None] = {}
        self._answered: deque[Attempt] = deque(maxlen=SAMPLES)
        self._recent: deque[Attempt] = deque(maxlen=SAMPLES)  # also those that were given up
        self._probability = 1.0  # of the requests that were given up since the last answer, on a healthy server
        self._suspected_since = inf
        self._judged_at = -inf
        self.answered_at = -inf

    @property
    def usual_seconds(self) -> float:
        """The median time of its recent responses; 0 if there are none."""
        return median_low(each.seconds for each in self._answered) if self._answered else 0.0

    @property
    def served_at(self) -> float:
        """When the latest request was sent that has got a successful response."""
        return max((each.sent_at for each in self._answered), default=-inf)

    @property
    def oldest_open(self) -> Attempt | None:
        """The request that has waited longest for its response."""
        return next(iter(self._open), None)

    @property
    def open_count(self) -> int:
        """The requests whose response has not begun."""
        return len(self._open)

    def silent_seconds(self, now: float) -> float:
        """Return how long a client has been waiting without the server answering anyone."""
        return now - max(next(iter(self._open)).sent_at, self.answered_at) if self._open else 0.0

    def response_seconds(self, route: object) -> list[float]:
        """Return the times of a route's recent successful responses."""
        return [each.seconds for each in self._answered if each.route is route]

    def remaining_seconds(self, attempt: Attempt, peers: Sequence[Progress]) -> float:
        """Return a lower bound of a request's remaining work. More would make the next client give up too."""
        samples = _response_seconds([self, *peers], attempt.route)
        return max(min(samples) - attempt.seconds, 0.0) if samples else min(attempt.seconds, MAX_GUESS_SECONDS)

    def record_sent(self, route: object, now: float) -> Attempt:
        """Note a request. The caller must report it as answered, abandoned or failed."""
        attempt = Attempt(route, now)
        self._open[attempt] = None
        return attempt

    def record_answer(self, attempt: Attempt, now: float) -> None:
        """Note a successful response, which ends any suspicion."""
        self._close(attempt, now)
        attempt.is_answered = True
        self._answered.append(attempt)
        self._recent.append(attempt)
        self.answered_at = now
        self._probability = 1.0
        self._suspected_since = inf

    def record_failure(self, attempt: Attempt, now: float) -> None:
        """Note an error. It proves nothing, because a server whose model hangs still validates and refuses."""
        self._close(attempt, now)

    def record_abandoned(self, attempt: Attempt, peers: Sequence[Progress], now: float) -> bool:
        """Note that a request was given up, and return whether the server hangs. A rarer wait counts for more."""
        self._close(attempt, now)
        self._recent.append(attempt)
        # Requests that overlap may all have waited behind one long request, so only the first of them counts.
        if attempt.route is None or attempt.sent_at < max(self.answered_at, self._judged_at):
            return False
        probability = self._probability_of(attempt, peers)
        if probability > ORDINARY_PROBABILITY:
            return False
        self._judged_at = now
        self._probability *= probability
        self._suspected_since = min(self._suspected_since, attempt.sent_at)
        has_working_peer = any(peer.answered_at > self._suspected_since for peer in peers)
        return self._probability < STALL_PROBABILITY and has_working_peer

    def is_overdue(self, peers: Sequence[Progress], now: float) -> bool:
        """Return whether its oldest request has outlasted all others by far. It must have an open request."""
        route = next(iter(self._open)).route
        silent_seconds = self.silent_seconds(now)
        if route is None or not any(peer.answered_at > now - silent_seconds / 2 for peer in peers):
            return False
        return silent_seconds > OVERDUE_FACTOR * max(_response_seconds([self, *peers], route), default=inf)

    def forget_open_requests(self) -> None:
        """Stop waiting for the open requests, so that one that is stuck on a working server counts only once."""
        self._open.clear()

    def _probability_of(self, attempt: Attempt, peers: Sequence[Progress]) -> float:
        """Estimate how often a healthy server takes as long. This one may always have been slower than its peers."""
        own_seconds = self.response_seconds(attempt.route)
        similar_seconds = (SIMILAR_SHARE if own_seconds else UNPROVEN_SIMILAR_SHARE) * attempt.seconds
        others = [each for peer in peers for each in peer._recent if each.route is attempt.route]  # noqa: SLF001
        long = sum(each.seconds >= similar_seconds for each in others)
        short = sum(each.is_answered and each.seconds < similar_seconds for each in others)
        own = [seconds >= similar_seconds for seconds in own_seconds]
        return max((long + 1) / (long + short + 1), fmean(own) if own else 0.0, MIN_PROBABILITY)

    def _close(self, attempt: Attempt, now: float) -> None:
        self._open.pop(attempt, None)
        attempt.seconds = now - attempt.sent_at


def _response_seconds(servers: Iterable[Progress], route: object) -> list[float]:
    return [seconds for server in servers for seconds in server.response_seconds(route)]
