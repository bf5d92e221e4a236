"""Keeps yielding requests to the prefill time that the others leave. This module does no I/O.

A prefill stalls every running response, so the mean inter-token latency is a step's duration divided by the share of
time without a prefill. Each admitted prompt therefore books its engine for longer than its prefill takes, at all
gateways, and a yielding request goes only to an engine that is not booked.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from operator import attrgetter
from statistics import median_low
from weakref import WeakKeyDictionary

from trimtab_gateway.admission.interference import Interference
from trimtab_gateway.admission.permits import BOOKING_SLACK_SECONDS, Permit
from trimtab_gateway.admission.window import PERMIT_BYTES
from trimtab_gateway.engines.speed import lower_quartile
from trimtab_gateway.pool.pool import Engine

MAX_PREFILL_SHARE = 0.6
"""The share of an engine's time up to which yielding requests add prefills. More slows down all running responses."""
DEFAULT_SECONDS_PER_BYTE = 25e-6
"""Stands in for the prefill time until a stream has shown it. It is 10,000 tokens/s, as for a large model."""
MAX_RISE = 2.0
"""The largest factor by which a first token that may have queued raises an estimate. With more, one delayed token
books its engine for far too long.
"""
MAX_COST_FACTOR = 16.0
"""The most by which measured delay lengthens a booking. With more, a delay with another cause starves a batch job."""
SLOW_START_SHARE = 0.25
"""Without first tokens, a prompt costs at least this part of its upper bound, which allows 2.4 times the throughput
seen so far. With less, a batch job starts with a burst.
"""
MAX_SLOW_START_SECONDS = 3.0
"""The limit of that cost, since a quiet fleet has shown little throughput. More delays the start of a batch job."""
SAMPLES = 16
"""The first tokens that are kept for long prompts, and for short ones. More follow a change later."""


@dataclass(frozen=True, slots=True)
class Sample:
    """A time in which an engine has prefilled at least this much text."""

    seconds: float
    prefilled_bytes: int

    @property
    def seconds_per_byte(self) -> float:
        """An upper bound of the engine's prefill time."""
        return self.seconds / max(self.prefilled_bytes, 1)


@dataclass(slots=True)
class _Samples:
    """An engine's recent seconds per byte. A short prompt's time is mostly overhead, so it is kept apart."""

    long: deque[float] = field(default_factory=partial(deque, maxlen=SAMPLES))
    short: deque[float] = field(default_factory=partial(deque, maxlen=SAMPLES))
    seconds_per_byte: float = DEFAULT_SECONDS_PER_BYTE


class PrefillTime:
    """Estimates how long each engine needs for a prompt."""

    def __init__(self) -> None:
        self._samples: WeakKeyDictionary[Engine, _Samples] = WeakKeyDictionary()

    @property
    def is_known(self) -> bool:
        """Whether any first token has been timed."""
        return bool(self._samples)

    def seconds_for(self, engine: Engine, uncached_bytes: int) -> float:
        """Return the time for which a prompt occupies an engine."""
        if samples := self._samples.get(engine):
            return samples.seconds_per_byte * uncached_bytes
        rates = [samples.seconds_per_byte for samples in self._samples.values()]
        return median_low(rates or [DEFAULT_SECONDS_PER_BYTE]) * uncached_bytes

    def cost_seconds(self, engine: Engine, uncached_bytes: int, interference: Interference, now: float) -> float:
        """Return a prompt's prefill time, corrected by the delay that was measured in responses."""
        seconds = self.seconds_for(engine, uncached_bytes)
        delay_per_byte = interference.seconds_per_byte(now)
        if delay_per_byte is None:
            return seconds
        delay_seconds = delay_per_byte * uncached_bytes
        if not self.is_known:
            slow_start_seconds = SLOW_START_SHARE * interference.max_seconds_per_byte * max(uncached_bytes, 1)
            return max(delay_seconds, min(slow_start_seconds, MAX_SLOW_START_SECONDS))
        return min(max(delay_seconds, seconds), MAX_COST_FACTOR * seconds)

    def record_first_token(self, engine: Engine, sample: Sample, *, was_alone: bool) -> None:
        """Learn from the time to a first token.

        The lower quartile leaves out both the requests that have waited, and the few unexpected cache hits.
        """
        highest = inf if was_alone else MAX_RISE * self.seconds_for(engine, 1)
        samples = self._samples.setdefault(engine, _Samples())
        same_size = samples.long if sample.prefilled_bytes >= PERMIT_BYTES else samples.short
        same_size.append(sample.seconds_per_byte)
        estimate = min(lower_quartile(rates) for rates in (samples.long, samples.short) if rates)
        samples.seconds_per_byte = min(estimate, highest)


def measure(permit: Permit, freed_permits: Iterable[Permit], now: float) -> Sample:
    """Return the fastest prefill that a first token proves.

    A hidden permit outlasts its prefill, so its text counts only together with all the time since it was sent.
    """
    samples = [Sample(now - permit.granted_at, permit.uncached_bytes + permit.queued_bytes)]
    for hidden in sorted(freed_permits, key=attrgetter("granted_at"), reverse=True):
        samples.append(Sample(now - hidden.granted_at, samples[-1].prefilled_bytes + hidden.uncached_bytes))
    return min(samples, key=attrgetter("seconds_per_byte"))


def booked_seconds(engine: Engine, booked_until: Mapping[str, float], now: float) -> float:
    """Return an upper bound of the prefill time that all gateways have booked on an engine."""
    return MAX_PREFILL_SHARE * max(booked_until.get(engine.name, now) - now, 0.0)


def keep(engines: Sequence[Engine], booked_until: Mapping[str, float], now: float) -> Sequence[Engine]:
    """Drop the engines that are booked."""
    return [engine for engine in engines if booked_until.get(engine.name, now) <= now + BOOKING_SLACK_SECONDS]
