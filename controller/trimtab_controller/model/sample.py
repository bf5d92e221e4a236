"""One number from the world, and how far to trust it. "No data" is a type here, never a zero."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from operator import attrgetter
from typing import assert_never


class Signal(StrEnum):
    """What may be known about one instance. Base units: seconds, requests, requests/s, ratios."""

    LATENCY = "latency"
    """Mean response time over the window, seconds."""
    LATENCY_QUANTILE = "latencyQuantile"
    """Response time at the SLO's quantile, seconds."""
    TTFT = "ttft"
    """Time to the first token at the SLO's quantile, seconds."""
    ITL = "itl"
    """Time between two tokens at the SLO's quantile, seconds."""
    RATE = "rate"
    """Requests finished per second."""
    ERRORS = "errors"
    """Failed share of the finished requests, 0..1."""
    CPU = "cpu"
    """CPU used, as a ratio of the limit (else of the request)."""
    MEMORY = "memory"
    """Memory used, as a ratio of the limit."""
    UTILISATION = "utilisation"
    """How full the server itself says it is, 0..1: KV cache, GPU, running ÷ slots."""
    IN_FLIGHT = "inFlight"
    """Requests inside the server: running and waiting."""
    QUEUE = "queue"
    """Requests waiting inside the server."""
    ARRIVED = "arrived"
    """Requests that ever came: a counter of finished ones, and those inside."""
    TOKENS = "tokens"
    """Tokens written per second."""
    ITL_MEAN = "itlMean"
    """Mean time between two tokens, seconds."""
    AWAKE = "awake"
    """0 while the server takes no requests although its pod is ready, as a sleeping vLLM does; otherwise 1."""

    value = property(attrgetter("_value_"))
    """As every enumeration has it, and five times as quick: it is read for each signal that each instance knows."""


OF_DEMAND = frozenset({Signal.ARRIVED, Signal.TOKENS, Signal.ITL_MEAN})
"""What only `scaling.demand` has a use for."""


@dataclass(frozen=True, slots=True)
class Fresh:
    """A finite value, young enough to act on in either direction."""

    value: float
    age_seconds: float


@dataclass(frozen=True, slots=True)
class Stale:
    """A finite value that is too old to lower anything on."""

    value: float
    age_seconds: float


@dataclass(frozen=True, slots=True)
class Absent:
    """No series answered. `reason` says whose fault that looks like."""

    reason: str


@dataclass(frozen=True, slots=True)
class Invalid:
    """An answer that measures nothing: NaN, ±Inf, 1e308, a negative rate."""

    reason: str


Sample = Fresh | Stale | Absent | Invalid


class Samples(Mapping[Signal, Sample]):
    """The samples of one instance, all good and of one age. A large fleet has hundreds of thousands: each is made when it is asked for.

    Args:
        signals: what the policy defines.
        numbers: their values.
        age: seconds.
        fresh: whether that is young enough to act on in either direction.
    """

    __slots__ = ("age", "fresh", "numbers", "signals")

    def __init__(self, signals: tuple[Signal, ...], numbers: tuple[float, ...], age: float, *, fresh: bool) -> None:
        self.signals, self.numbers, self.age, self.fresh = signals, numbers, age, fresh

    def __getitem__(self, signal: Signal) -> Sample:
        if signal not in self.signals:
            raise KeyError(signal)
        return (Fresh if self.fresh else Stale)(self.numbers[self.signals.index(signal)], self.age)

    def __contains__(self, signal: object) -> bool:
        return signal in self.signals

    def __iter__(self) -> Iterator[Signal]:
        return iter(self.signals)

    def __len__(self) -> int:
        return len(self.signals)


def fresh_of(samples: Mapping[Signal, Sample], signal: Signal) -> float | None:
    """The value of one signal if it is fresh."""
    if type(samples) is Samples:
        return samples.numbers[samples.signals.index(signal)] if samples.fresh and signal in samples.signals else None
    sample = samples.get(signal)
    return sample.value if isinstance(sample, Fresh) else None


def any_fresh(samples: Mapping[Signal, Sample]) -> bool:
    """Whether one of them is."""
    if type(samples) is Samples:
        return samples.fresh and bool(samples.signals)
    return any(isinstance(sample, Fresh) for sample in samples.values())


def freshness(instances: Iterable[Mapping[Signal, Sample]]) -> Mapping[str, int]:
    """How many of their samples are fresh, stale, absent and invalid."""
    counts, fresh = Counter[str](), 0
    for samples in instances:
        if type(samples) is Samples and samples.fresh:
            fresh += len(samples.signals)
        else:
            counts.update(type(sample).__name__.lower() for sample in samples.values())
    counts["fresh"] += fresh
    return counts


def fresh_values(samples: Mapping[Signal, Sample]) -> tuple[dict[Signal, float], float | None, bool]:
    """The fresh ones, the age of the youngest that has one, and whether any is stale."""
    if type(samples) is Samples:
        values = dict(zip(samples.signals, samples.numbers, strict=True)) if samples.fresh else {}
        return values, samples.age if samples.signals else None, bool(samples.signals) and not samples.fresh
    values = {signal: sample.value for signal, sample in samples.items() if isinstance(sample, Fresh)}
    aged = [sample for sample in samples.values() if isinstance(sample, Fresh | Stale)]
    return values, min([sample.age_seconds for sample in aged], default=None), len(aged) > len(values)


LARGEST = 1e12
"""No signal in its base unit comes near; what exporters say when they mean "not set" is far above."""
SMALLEST = 1e-12
"""Less is zero, so that no quotient of two signals leaves the range of numbers."""


def sample_of(value: float, age_seconds: float, *, fresh_for_seconds: float) -> Sample:
    """Judge one answered value by its size and age. A negative age (clock skew) counts as zero; one that is no number is none."""
    if not 0.0 <= value <= LARGEST:
        return Invalid(f"not a number from 0 to {LARGEST:g}: {value:g}")
    if not math.isfinite(age_seconds):
        return Invalid(f"its age is not a finite number: {age_seconds}")
    age_seconds = max(0.0, age_seconds)
    value = value if value >= SMALLEST else 0.0
    return Fresh(value, age_seconds) if age_seconds <= fresh_for_seconds else Stale(value, age_seconds)


def fresh_value(sample: Sample) -> float | None:
    """The value if it may be acted on in either direction, else None."""
    return sample.value if isinstance(sample, Fresh) else None


def last_value(sample: Sample) -> float | None:
    """The value however old, else None: good enough to hold on to, never to lower anything."""
    return sample.value if isinstance(sample, Fresh | Stale) else None


def describe(sample: Sample, unit: str = "") -> str:
    """A few words for logs and reasons: `0.52 s`, `0.52 s, 48 s old`, `no data (...)`."""
    match sample:
        case Fresh(value=value):
            return f"{value:.3g}{unit}"
        case Stale(value=value, age_seconds=age_seconds):
            return f"{value:.3g}{unit}, {age_seconds:.0f} s old"
        case Absent(reason=reason):
            return f"no data ({reason})"
        case Invalid(reason=reason):
            return f"invalid ({reason})"
        case _:
            assert_never(sample)
