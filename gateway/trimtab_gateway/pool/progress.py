"""Whether a server still answers, and how long it needs for a request that was given up. This module is pure.

Envoy closes a server's connection when the client leaves, so the end of that work is never seen. Both questions are
therefore answered from the recent response times of the same route. Times are monotonic.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import inf
from statistics import fmean

SAMPLES = 32
"""The requests that are kept for each server. More describe rare lengths better, and follow a change later."""
MAX_GUESS_SECONDS = 60.0
"""The longest remaining time that is assumed without a response that took so long. More idles a server that stops."""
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
FIRST_TRIAL_WAITS = 4.0
"""The time until the first trial, relative to what a client has waited in vain. Less loses more requests to a hang."""
MAX_TRIAL_SECONDS = 300.0
"""The longest time between two trials, for which a server that has recovered may stay unused."""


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
        is_stalled: whether it answers nothing while its peers do.
    """

    def __init__(self) -> None:
        self._open: dict[Attempt, None] = {}
        self._answered: deque[Attempt] = deque(maxlen=SAMPLES)
        self._recent: deque[Attempt] = deque(maxlen=SAMPLES)  # also those that were given up
        self._probability = 1.0  # of the requests that were given up since the last answer, on a healthy server
        self._suspected_since = inf
        self._judged_at = -inf
        self._trial: Attempt | None = None
        self._trial_at = self._trial_interval_seconds = 0.0
        self.answered_at = -inf
        self.is_stalled = False

    def is_trial_due(self, now: float) -> bool:
        """Return whether the server is stalled, and may get one request."""
        return self.is_stalled and self._trial is None and now >= self._trial_at

    def silent_seconds(self, now: float) -> float:
        """Return how long a client has been waiting without the server answering anyone."""
        return now - max(next(iter(self._open)).sent_at, self.answered_at) if self._open else 0.0

    def response_seconds(self, route: object) -> list[float]:
        """Return the times of a route's recent successful responses."""
        return [each.seconds for each in self._answered if each.route is route]

    def remaining_seconds(self, attempt: Attempt, peers: Sequence[Progress]) -> float:
        """Estimate the rest of a request's work from the responses that took longer. Without any, it is half done."""
        samples = self.response_seconds(attempt.route) or _response_seconds(peers, attempt.route)
        longer = [seconds for seconds in samples if seconds > attempt.seconds]
        return fmean(longer) - attempt.seconds if longer else min(attempt.seconds, MAX_GUESS_SECONDS)

    def record_sent(self, route: object, now: float) -> Attempt:
        """Note a request. The caller must report it as answered, abandoned or failed."""
        attempt = Attempt(route, now)
        self._open[attempt] = None
        if self.is_trial_due(now):
            self._trial = attempt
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
        self._trial = None
        if self.is_stalled:
            self._open.clear()  # a request that is stuck on a working server must not stall it again
        self.is_stalled = False

    def record_failure(self, attempt: Attempt, now: float) -> None:
        """Note an error. It proves nothing, because a server whose model hangs still validates and refuses."""
        self._close(attempt, now)

    def record_abandoned(self, attempt: Attempt, peers: Sequence[Progress], now: float) -> None:
        """Note that a request was given up, which counts against the server the more, the rarer such a wait is."""
        if attempt is self._trial:
            self._trial_interval_seconds = min(2.0 * self._trial_interval_seconds, MAX_TRIAL_SECONDS)
        self._close(attempt, now)
        self._recent.append(attempt)
        # Requests that overlap may all have waited behind one long request, so only the first of them counts.
        if self.is_stalled or attempt.route is None or attempt.sent_at < max(self.answered_at, self._judged_at):
            return
        probability = self._probability_of(attempt, peers)
        if probability > ORDINARY_PROBABILITY:
            return
        self._judged_at = now
        self._probability *= probability
        self._suspected_since = min(self._suspected_since, attempt.sent_at)
        if self._probability < STALL_PROBABILITY and any(peer.answered_at > self._suspected_since for peer in peers):
            self._stall(FIRST_TRIAL_WAITS * attempt.seconds, now)

    def check_overdue(self, peers: Sequence[Progress], now: float) -> None:
        """Stall the server if its oldest request has outlasted all others by far. It must have an open request."""
        route = next(iter(self._open)).route
        silent_seconds = self.silent_seconds(now)
        if route is None or not any(peer.answered_at > now - silent_seconds / 2 for peer in peers):
            return
        if silent_seconds > OVERDUE_FACTOR * max(_response_seconds([self, *peers], route), default=inf):
            self._stall(silent_seconds, now)

    def record_restart(self) -> None:
        """Allow a trial at once, because the server has been down and is back."""
        self._trial_at = -inf

    def _probability_of(self, attempt: Attempt, peers: Sequence[Progress]) -> float:
        """Estimate how often a healthy server takes as long. This one may always have been slower than its peers."""
        own_seconds = self.response_seconds(attempt.route)
        similar_seconds = (SIMILAR_SHARE if own_seconds else UNPROVEN_SIMILAR_SHARE) * attempt.seconds
        others = [each for peer in peers for each in peer._recent if each.route is attempt.route]  # noqa: SLF001
        long = sum(each.seconds >= similar_seconds for each in others)
        short = sum(each.is_answered and each.seconds < similar_seconds for each in others)
        own = [seconds >= similar_seconds for seconds in own_seconds]
        return max((long + 1) / (long + short + 1), fmean(own) if own else 0.0, MIN_PROBABILITY)

    def _stall(self, trial_interval_seconds: float, now: float) -> None:
        self.is_stalled = True
        self._trial_interval_seconds = min(trial_interval_seconds, MAX_TRIAL_SECONDS)
        self._trial_at = now + self._trial_interval_seconds

    def _close(self, attempt: Attempt, now: float) -> None:
        self._open.pop(attempt, None)
        attempt.seconds = now - attempt.sent_at
        if attempt is self._trial:
            self._trial = None
            self._trial_at = now + self._trial_interval_seconds


def _response_seconds(servers: Iterable[Progress], route: object) -> list[float]:
    return [seconds for server in servers for seconds in server.response_seconds(route)]
