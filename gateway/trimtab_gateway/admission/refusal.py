"""Which waiting requests are refused. This module is pure.

As in CoDel (RFC 8289), a queue that drains is a burst, and only one that stands is an overload. In a burst, requests
may be late, but none is lost.
"""

from collections.abc import Collection
from math import inf

from trimtab.contract import Admission
from trimtab_gateway.admission.counters import Refusal
from trimtab_gateway.admission.waiter import Gate, Need, Waiter

WAIT_SHARE = 0.6
"""The part of its slack within the SLO that a request may wait. The rest is for the wait in the server."""
STANDING_SECONDS = 5.0
"""A queue that stands for this long is an overload. Less refuses bursts that would have drained."""
LASTING_SHARE = 0.3
"""An overload lasts while requests use this part of their slack. With less, it would outlast its cause."""
PATIENT_WAIT_SECONDS = 300.0
"""The longest wait of a generation without a latency target. It leaves OpenAI's client as long for the response."""
DEFAULT_SLO_SECONDS = 10.0
"""Bounds the engines' queues if a policy has admission control but no target. It refuses no request."""
EVICTED_WAIT_SECONDS = 60.0
"""The deadline of a session whose history is in no cache. Another has to end first, and it should not fail by that."""


class StandingQueue:
    """Detects an overload. Times are monotonic.

    Attributes:
        is_overloaded: set once requests have been late for `STANDING_SECONDS`, until waits are short for as long.
    """

    def __init__(self) -> None:
        self._standing_seconds = self._updated_at = 0.0
        self._is_standing = self.is_overloaded = False

    def update(self, waiters: Collection[Waiter], now: float) -> None:
        """Account for the time since the last call, and note which requests wait now."""
        elapsed_seconds = now - self._updated_at
        self._updated_at = now
        seconds = self._standing_seconds + (elapsed_seconds if self._is_standing else -elapsed_seconds)
        self._standing_seconds = min(max(seconds, 0.0), STANDING_SECONDS)
        if self._standing_seconds != seconds:
            self.is_overloaded = self._is_standing
        waits = [(now - each.arrived_at, each.slack_seconds) for each in waiters if each.gate]
        self._is_standing = any(waited >= slack for waited, slack in waits)
        if self.is_overloaded and self._is_standing:
            self._standing_seconds = STANDING_SECONDS  # the queue is about to shrink only by a refusal
        elif self.is_overloaded:
            self._is_standing = any(waited >= LASTING_SHARE * slack for waited, slack in waits)

    def refusal_of(self, waiter: Waiter, rules: Admission, now: float, *, has_slots: bool = False) -> Refusal | None:
        """Return why a request's wait ends now, or None if it goes on. A wait for the limit or `maxWait` is strict."""
        awaits_server = has_slots and waiter.is_prediction
        awaits_limit = waiter.gate is None or (waiter.need is Need.SLOT and rules.queue and not awaits_server)
        is_strict = awaits_limit or not waiter.has_slo or rules.max_wait_seconds is not None
        if now < waiter.deadline or not (is_strict or self.is_overloaded):
            return None
        if waiter.yield_reason is not None:
            return Refusal.YIELDED
        return Refusal.CACHE_FULL if waiter.gate is Gate.WORKING_SET else Refusal.TIMEOUT


def slack_seconds(waiter: Waiter, rules: Admission, server_seconds: float) -> float:
    """Return how long a request can wait, given the part of its SLO that the server is expected to take."""
    if not waiter.has_slo:
        return inf
    slo_seconds = slo_of(waiter, rules) or first_token_slo_seconds(rules)
    seconds = slo_seconds - server_seconds if server_seconds < slo_seconds else slo_seconds
    return WAIT_SHARE * min(seconds, longest_wait_seconds(waiter, rules))


def allowed_wait_seconds(waiter: Waiter, rules: Admission) -> float:
    """Return how long a request may wait before it can be refused."""
    if rules.max_wait_seconds is not None:
        return rules.max_wait_seconds
    if not (waiter.has_slo and rules.latency_target_seconds):
        return inf if waiter.is_prediction and waiter.need is Need.SLOT else PATIENT_WAIT_SECONDS
    is_evicted = waiter.session.is_running and waiter.gate is Gate.WORKING_SET
    return max(waiter.slack_seconds, EVICTED_WAIT_SECONDS) if is_evicted else waiter.slack_seconds


def longest_wait_seconds(waiter: Waiter, rules: Admission) -> float:
    """Return `maxWait`, or else the request's SLO."""
    if rules.max_wait_seconds is not None:
        return rules.max_wait_seconds
    return slo_of(waiter, rules) or first_token_slo_seconds(rules)


def slo_of(waiter: Waiter, rules: Admission) -> float | None:
    """Return the target for what a client sees first, a token or the whole response; None if there is none."""
    return rules.first_token_seconds if waiter.is_stream else rules.response_seconds


def first_token_slo_seconds(rules: Admission) -> float:
    """Return the target for the first token, or what stands in for it."""
    return rules.first_token_seconds or rules.response_seconds or DEFAULT_SLO_SECONDS
