"""One server's circuit breaker, for errors and hangs alike. This module is pure, and its times are monotonic."""

from collections.abc import Sequence
from math import inf

FAULTS_TO_OPEN = 3
"""The errors in a row that open the breaker. Fewer take stray bad inputs for a fault; more lose more requests."""
MIN_PAUSE_SECONDS = 1.0
"""The shortest time until a trial. Less loses more requests to a server that fails at once."""
MIN_HANG_PAUSE_SECONDS = 10.0
"""The same after a hang, where a failed trial costs a client its whole timeout."""
LONGEST_PAUSE_SECONDS = 20.0
LONGEST_PAUSE_FACTOR = 4.0
"""Pauses double up to that time, or this multiple of the first. More leaves a server that has recovered idle."""


class Breaker:
    """While it is open, the server gets one request at a time as a trial, and the first answer closes it.

    Attributes:
        faults: the errors since the last complete response.
        is_hung: whether it opened because the server was silent, and not for errors.
    """

    def __init__(self) -> None:
        self._trial: object = None
        self._trial_at = self._pause_seconds = self._longest_pause_seconds = 0.0
        self.faults = 0
        self.is_open = self.is_hung = False

    def is_trial_due(self, now: float) -> bool:
        """Return whether it is open, and lets one request through."""
        return self.is_open and self._trial is None and now >= self._trial_at

    def record_sent(self, request: object, now: float) -> None:
        """Take a request for the trial if one is due. The caller must call `record_end`."""
        if self.is_trial_due(now):
            self._trial = request

    def record_answer(self) -> None:
        """Close, because a response has begun. The faults stay, so that a stream that is then cut opens it again."""
        self._trial = None
        self.is_open = self.is_hung = False

    def record_success(self) -> None:
        """Forget all faults, because a response was complete."""
        self.faults = 0
        self._pause_seconds = 0.0

    def record_end(self, request: object, now: float, *, has_failed: bool) -> None:
        """Note a request without an answer. If it was the trial and proved nothing, the next one is due at once."""
        if request is self._trial:
            self._trial = None
            if has_failed:
                self._pause(now)

    def record_fault(self, peers: Sequence[Breaker], usual_seconds: float, now: float) -> None:
        """Count an error. While the last request failed on every peer too, the inputs or a dependency are the cause."""
        self.faults += 1
        # A trial that hangs costs a client its whole timeout. One that returns an error is cheaper, so try sooner.
        if self.is_hung:
            self._trial_at = min(self._trial_at, now + _max_pause_seconds(usual_seconds))
        if self.faults >= FAULTS_TO_OPEN and not self.is_open and not all(peer.faults for peer in peers):
            self.open(usual_seconds, now, is_hung=False)

    def open(self, pause_seconds: float, now: float, *, is_hung: bool) -> None:
        """Stop the server's traffic, given the time until its first trial."""
        least_seconds = MIN_HANG_PAUSE_SECONDS if is_hung else MIN_PAUSE_SECONDS
        first_seconds = max(pause_seconds, least_seconds)
        self.is_open = True
        self.is_hung = is_hung
        self._longest_pause_seconds = _max_pause_seconds(first_seconds)
        self._pause_seconds = max(self._pause_seconds, first_seconds)
        self._pause(now)

    def allow_trial(self) -> None:
        """End the pause, because the server or a peer has been down and is back."""
        self._trial_at = -inf

    def _pause(self, now: float) -> None:
        self._trial_at = now + self._pause_seconds
        self._pause_seconds = min(2.0 * self._pause_seconds, self._longest_pause_seconds)


def _max_pause_seconds(first_seconds: float) -> float:
    """Return the seconds up to which pauses grow, given the first one."""
    return max(LONGEST_PAUSE_FACTOR * first_seconds, LONGEST_PAUSE_SECONDS)
