"""Measures how much the admitted prompts delay the running responses. This module does no I/O.

A response takes its decode time, plus the prefills that run on its engine meanwhile. That delay, divided by the text of
those prompts, is the cost of a byte. Unlike a first token, it can be measured without a stream. The decode time is
derived from the ITL target, so text costs more where that target leaves little room.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from trimtab.contract import Admission
from trimtab_gateway.admission.permits import Permit
from trimtab_gateway.admission.timing import MEMORY_SECONDS, DecayingRatio, first_token_slo_seconds
from trimtab_gateway.pool.pool import Engine, Pool

DECODE_SHARE = 0.28
"""The part of the ITL target that counts as decode time. Yielding requests then raise the mean ITL to at most 70 % of
the target. With more, the slower responses miss it.
"""
MIN_DECODE_SHARE = 0.7
"""The part of the best time per token that always counts. With less, a tight target leaves a batch job nothing."""
DEFAULT_ITL_SECONDS = 0.1
"""Stands in for a missing ITL target on engines that are much faster. Less holds back a load that no reader notices."""
LIGHT_BYTES_PER_SECOND = 15_000
"""Below this text for each engine, prefills do not explain a slow response. With more, a flood that is older than the
gateway sets the best time per token. With less, a busy fleet that decodes slowly is taken for a flooded one.
"""
USUAL_SPREAD = 1.5
"""A response may be this much slower than the mean by chance. With more, a wait for a batch slot goes unnoticed."""
SATURATION_SECONDS = 15.0
"""The time constant of the delay's share. A shorter one mistakes a few long prompts for saturation."""
COST_SECONDS = 90.0
"""The time constant of the delay per byte. In a shorter one, a gateway sees too few long prompts."""
SAMPLE_SECONDS = 1.0
"""The shortest time between two timed streams of one kind. Each costs up to four calls from Envoy."""
FORGET_SECONDS = 300.0
"""How long a measurement holds. A longer time keeps an outlier for longer."""


class Progress(NamedTuple):
    """The output tokens of a response at a monotonic time, and all the text that had been admitted by then."""

    at: float
    tokens: int
    admitted_bytes: int


class _RecentMinimum:
    """The lowest value in the current period of `FORGET_SECONDS`, and in the one before it."""

    def __init__(self) -> None:
        self._current = self._previous = inf
        self._started_at = -inf

    @property
    def value(self) -> float:
        """The minimum; infinity before the first value."""
        return min(self._current, self._previous)

    def add(self, value: float, now: float) -> None:
        """Take in a value."""
        if now - self._started_at > FORGET_SECONDS:
            self._previous = self._current
            self._current = inf
            self._started_at = now
        self._current = min(self._current, value)


class Interference:
    """The delay of one service's responses, as one gateway sees it. Times are monotonic.

    Attributes:
        timed_tokens: the output tokens that have been measured so far.
    """

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self.timed_tokens = 0
        self._admitted_bytes = 0
        self._best_token_seconds = _RecentMinimum()
        self._has_baseline = False
        self._prompt_bytes = DecayingRatio()
        self._duration_per_byte = DecayingRatio()
        self._delay_per_byte = DecayingRatio(COST_SECONDS)
        self._delay_share = DecayingRatio(SATURATION_SECONDS)
        self._sampled_at = {False: -inf, True: -inf}
        self._measured_at = self._stream_measured_at = -inf

    @property
    def max_seconds_per_byte(self) -> float:
        """The prefill time if the engines had done nothing else during recent responses; infinity before the first."""
        return self._duration_per_byte.value or inf

    def seconds_per_byte(self, now: float) -> float | None:
        """Return the delay that a byte of uncached text causes, or None if no recent response was timed."""
        return max(self._delay_per_byte.value, 0.0) if now - self._measured_at < FORGET_SECONDS else None

    def delay_share(self, now: float) -> float:
        """Return the part of the recent responses' time that is known to be delay."""
        return self._delay_share.value if now - self._measured_at < MEMORY_SECONDS else 0.0

    def is_saturated(self, now: float) -> bool:
        """Return whether recent responses were, on average, slower than the ITL target because of the load."""
        return self.delay_share(now) > 1.0 - DECODE_SHARE

    def _decode_seconds(self, rules: Admission) -> float:
        """Return the time per token that does not count as delay."""
        best_seconds = self._best_token_seconds.value if self._has_baseline else 0.0
        itl_seconds = rules.inter_token_seconds
        if itl_seconds is None or itl_seconds < best_seconds:  # no limit on the load can meet such a target
            return max(best_seconds, DECODE_SHARE * DEFAULT_ITL_SECONDS)
        return max(MIN_DECODE_SHARE * best_seconds, DECODE_SHARE * itl_seconds)

    def target_token_seconds(self, rules: Admission) -> float:
        """Return the ITL target, or what stands in for one that is missing or that the engines cannot meet."""
        return self._decode_seconds(rules) / DECODE_SHARE

    def record_admission(
        self, uncached_bytes: int, now: float, *, is_streaming: bool, is_bulk: bool
    ) -> Progress | None:
        """Count a prompt, and return the start of its response if that is to be timed.

        Args:
            is_bulk: whether it is part of the dominant traffic. That is sampled apart, so as not to hide the rest.
        """
        self._admitted_bytes += uncached_bytes
        self._prompt_bytes.add(uncached_bytes, 1.0, now)
        if is_streaming:
            if now - self._sampled_at[is_bulk] < SAMPLE_SECONDS:
                return None
            self._sampled_at[is_bulk] = now
        elif now - self._stream_measured_at < MEMORY_SECONDS:
            return None  # streams are the better measure, because they leave out time outside the engine
        return Progress(now, 0, self._admitted_bytes)

    def record_stream(self, engine: Engine, last: Progress, tokens: int, rules: Admission, now: float) -> Progress:
        """Learn from a stream's tokens since its last report, if there was one, and return its new progress."""
        if last.tokens:
            self._stream_measured_at = now
            self._has_baseline = True
            self._add_delay(engine, last, tokens, rules, now, own_bytes=0)
        return Progress(now, tokens, self._admitted_bytes)

    def record_response(
        self, engine: Engine, start: Progress, tokens: int, rules: Admission, now: float, *, permit: Permit
    ) -> None:
        """Learn from a whole response, whose duration includes the prefill of its own prompt."""
        earlier_bytes = max(permit.met_requests, engine.stats.fleet_requests()) * self._prompt_bytes.value
        if earlier_bytes + permit.uncached_bytes + self._engine_bytes(start) <= LIGHT_BYTES_PER_SECOND * (
            now - start.at
        ):
            self._has_baseline = True
        self._add_delay(engine, start, tokens, rules, now, own_bytes=permit.uncached_bytes)

    def has_waited_for_slot(self, start: Progress, tokens: int, rules: Admission, now: float) -> bool:
        """Return whether a whole response took a first-token target longer than prefills and decoding explain."""
        seconds = now - start.at
        usual_seconds = tokens * self._decode_seconds(rules) / (1.0 - max(self.delay_share(now), 0.0))
        budget_seconds = first_token_slo_seconds(rules) + USUAL_SPREAD * usual_seconds
        has_little_text = self._engine_bytes(start) <= LIGHT_BYTES_PER_SECOND * seconds
        return seconds > budget_seconds and has_little_text and not self.is_saturated(now)

    def _engine_bytes(self, since: Progress) -> float:
        """Return the text that the mean engine has got, assuming that each gateway has admitted as much as this one."""
        fleet_bytes = self._pool.state.client_count * (self._admitted_bytes - since.admitted_bytes)
        return fleet_bytes / max(len(self._pool.engines), 1)

    def _add_delay(
        self, engine: Engine, since: Progress, tokens: int, rules: Admission, now: float, *, own_bytes: int
    ) -> None:
        """Count a response's delay, and the text that may have caused it."""
        seconds = now - since.at
        new_tokens = tokens - since.tokens
        self._best_token_seconds.add(seconds / new_tokens, now)
        delay_seconds = seconds - new_tokens * self._decode_seconds(rules)
        prompt_bytes = own_bytes + self._engine_bytes(since)
        self._duration_per_byte.add(seconds, prompt_bytes, now)
        weight = 1.0 / max(engine.stats.fleet_requests(), 1.0)  # or a past overload would outweigh the present
        self._delay_per_byte.add(weight * delay_seconds, weight * prompt_bytes, now)
        self._delay_share.add(delay_seconds, seconds, now)
        self._measured_at = now
        self.timed_tokens += new_tokens
