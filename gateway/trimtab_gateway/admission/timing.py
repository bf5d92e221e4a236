"""How long a request may wait for admission, and where it stands in the queue. This module is pure."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from math import exp

from trimtab.contract import Admission

WAIT_SHARE = 0.6
"""The part of its slack within the SLO that a request may wait for a full fleet. There, most requests wait that long,
and the rest of the slack absorbs errors in their expected time.
"""
DEFAULT_SLO_SECONDS = 10.0
"""Stands in for the SLO if the policy has no target that applies to a request."""
MEMORY_SECONDS = 30.0
"""The time constant of all estimates. A shorter one follows the load sooner and is noisier."""
OVERLOAD_RATIO = 0.1
"""The service is overloaded while this share of the requests miss an SLO that they could have met."""
DEFAULT_ITLS_PER_TTFT = 20.0
"""Derives a stand-in for a missing ITL target from the first-token target, as in 100 ms and 2 s."""
PROMPT_OVERHEAD_BYTES = 2048
"""The fixed part of the time to first token, expressed as prompt text."""


class Need(Enum):
    """What a request waits for."""

    NOTHING = "nothing"
    PREFILL = "room in a server's window, until its first token"
    HIDDEN_PREFILL = "a slot if there is a limit, and then room in a server's window, for the expected prefill time"
    SLOT = "a slot of the concurrency limit"


@dataclass(frozen=True, slots=True)
class WaitPlan:
    """How one request waits.

    Attributes:
        max_wait_seconds: after this long it is refused.
        handicap_seconds: it is ranked as if it had arrived this much later.
        exceeds_slo: whether it is expected to miss the SLO even without waiting.
    """

    max_wait_seconds: float
    handicap_seconds: float = 0.0
    exceeds_slo: bool = False


class DecayingRatio:
    """The ratio of two sums in which older terms fade."""

    def __init__(self, memory_seconds: float = MEMORY_SECONDS) -> None:
        self._memory_seconds = memory_seconds
        self._numerator = self._denominator = self._updated_at = 0.0

    def add(self, numerator: float, denominator: float, now: float) -> None:
        """Add a term to each sum."""
        self._numerator, self._denominator = self.sums(now)
        self._numerator += numerator
        self._denominator += denominator
        self._updated_at = now

    def sums(self, now: float) -> tuple[float, float]:
        """Return both sums as of `now`."""
        decay = exp(min(self._updated_at - now, 0.0) / self._memory_seconds)
        return self._numerator * decay, self._denominator * decay

    def total(self, now: float) -> float:
        """Return the numerator's sum as of `now`."""
        return self.sums(now)[0]

    @property
    def value(self) -> float:
        """The ratio, or 0 before the first term."""
        return self._numerator / self._denominator if self._denominator else 0.0


class WaitPlanner:
    """Learns how long the servers take, and derives each request's deadline and rank from that and the SLO."""

    def __init__(self) -> None:
        self._prefill_seconds_per_byte = DecayingRatio()
        self._response_seconds = DecayingRatio()
        self._misses = DecayingRatio()
        self._protects_until = 0.0

    def expected_seconds(self, need: Need, uncached_bytes: int) -> float:
        """Return the expected time from admission to the first token, or to the end of the response for a slot."""
        if need is Need.PREFILL:
            return self._prefill_seconds_per_byte.value * (uncached_bytes + PROMPT_OVERHEAD_BYTES)
        return self._response_seconds.value

    def plan(
        self, rules: Admission, need: Need, uncached_bytes: int, priority: int, now: float, *, has_room: bool
    ) -> WaitPlan:
        """Plan the wait of a request that has just arrived, in a fleet that has room or is full."""
        slo_seconds = slo_for(rules, need)
        # A non-streaming request to an LLM may have only a first-token target, which its duration says nothing about.
        expected_seconds = self.expected_seconds(need, uncached_bytes) if slo_seconds or need is Need.PREFILL else 0.0
        longest_seconds = longest_wait_seconds(rules, need)
        # The head start is bounded, so every request eventually outranks all new ones.
        head_start_seconds = longest_seconds / 2 * priority / (abs(priority) + 1)
        size_seconds = min(expected_seconds, longest_seconds / 2) if need is Need.PREFILL else 0.0
        handicap_seconds = size_seconds - head_start_seconds
        if rules.max_wait_seconds is not None:
            return WaitPlan(longest_seconds, handicap_seconds)
        share = 1.0 if has_room else WAIT_SHARE
        slack_seconds = longest_seconds - expected_seconds
        if slack_seconds > 0.0:
            if need is Need.PREFILL:
                self._protects_until = now + longest_seconds
            return WaitPlan(share * slack_seconds, handicap_seconds)
        exceeds_slo = need is Need.PREFILL and bool(slo_seconds)
        return WaitPlan(share * longest_seconds, handicap_seconds, exceeds_slo)

    def record_first_token(self, seconds: float, uncached_bytes: int, now: float) -> None:
        """Learn from the time between a request's admission and its first token."""
        self._prefill_seconds_per_byte.add(seconds, uncached_bytes + PROMPT_OVERHEAD_BYTES, now)

    def record_response(self, seconds: float, now: float) -> None:
        """Learn from the time for which a successful request has held its slot."""
        self._response_seconds.add(seconds, 1.0, now)

    def record_outcome(self, *, missed_slo: bool, now: float) -> None:
        """Count an LLM request, and whether it missed a first-token SLO that it could have met."""
        self._misses.add(missed_slo, 1.0, now)

    def is_shedding(self, now: float) -> bool:
        """Return whether to hold back the requests that exceed the SLO, which needs others that gain from it."""
        return now < self._protects_until and self.is_overloaded(now)

    def is_overloaded(self, now: float) -> bool:
        """Return whether too many recent requests have missed the first-token SLO. One alone never counts."""
        missed, total = self._misses.sums(now)
        return missed > OVERLOAD_RATIO * total + 1.0


def slo_for(rules: Admission, need: Need) -> float | None:
    """Return the target for the time until a request gives up its permit, or None if the policy has none."""
    return rules.first_token_seconds if need is Need.PREFILL else rules.response_seconds


def first_token_slo_seconds(rules: Admission) -> float:
    """Return the target for the first token, or what stands in for it."""
    return rules.first_token_seconds or rules.response_seconds or DEFAULT_SLO_SECONDS


def itl_slo_seconds(rules: Admission) -> float:
    """Return the target for the inter-token latency, or what stands in for it."""
    return rules.inter_token_seconds or first_token_slo_seconds(rules) / DEFAULT_ITLS_PER_TTFT


def longest_wait_seconds(rules: Admission, need: Need) -> float:
    """Return the upper bound of a request's wait: `maxWait`, or else the SLO."""
    if rules.max_wait_seconds is not None:
        return rules.max_wait_seconds
    return slo_for(rules, need) or first_token_slo_seconds(rules)
