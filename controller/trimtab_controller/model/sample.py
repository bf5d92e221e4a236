"""A metric sample with its freshness. Missing data has its own types, and is never a zero."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import assert_never

from trimtab_common.signals import Signal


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
    """No series matched. `reason` gives the likely cause."""

    reason: str


@dataclass(frozen=True, slots=True)
class Invalid:
    """A value that measures nothing, such as NaN, infinity or a negative rate."""

    reason: str


Sample = Fresh | Stale | Absent | Invalid
IDLE = Absent("idle: no requests in the window")
"""A freshly scraped histogram without an observation. Unlike any other absence, it is not missing data."""


def fresh_signal_value(samples: Mapping[Signal, Sample], signal: Signal) -> float | None:
    """Return one signal's value from an instance's samples, or None unless it is fresh."""
    sample = samples.get(signal)
    return sample.value if isinstance(sample, Fresh) else None


def any_fresh(samples: Mapping[Signal, Sample]) -> bool:
    """Return whether at least one of an instance's samples is fresh."""
    return any(isinstance(sample, Fresh) for sample in samples.values())


def count_by_freshness(instances: Iterable[Mapping[Signal, Sample]]) -> Mapping[str, int]:
    """Count the samples of all these instances by state: fresh, stale, absent and invalid."""
    return Counter(type(sample).__name__.lower() for samples in instances for sample in samples.values())


def fresh_values(samples: Mapping[Signal, Sample]) -> tuple[dict[Signal, float], float | None, bool]:
    """Return an instance's fresh values by signal, the age of its youngest sample, and whether any is stale."""
    values = {signal: sample.value for signal, sample in samples.items() if isinstance(sample, Fresh)}
    aged = [sample for sample in samples.values() if isinstance(sample, Fresh | Stale)]
    return values, min([sample.age_seconds for sample in aged], default=None), len(aged) > len(values)


MAX_SAMPLE_VALUE = 1e12
"""Far above any real signal, and far below the values that exporters use for "not set"."""
MIN_SAMPLE_VALUE = 1e-12
"""Smaller values count as zero, so that no quotient of two signals overflows."""


def classify_sample(value: float, age_seconds: float, *, fresh_for_seconds: float) -> Sample:
    """Classify a value as fresh, stale or invalid by its range and age. A negative age, from clock skew, counts as
    0.
    """
    if not 0.0 <= value <= MAX_SAMPLE_VALUE:
        return Invalid(f"not a number from 0 to {MAX_SAMPLE_VALUE:g}: {value:g}")
    if not math.isfinite(age_seconds):
        return Invalid(f"its age is not a finite number: {age_seconds}")
    age_seconds = max(0.0, age_seconds)
    value = value if value >= MIN_SAMPLE_VALUE else 0.0
    return Fresh(value, age_seconds) if age_seconds <= fresh_for_seconds else Stale(value, age_seconds)


def fresh_value(sample: Sample) -> float | None:
    """Return the sample's value if it is fresh, and otherwise None."""
    return sample.value if isinstance(sample, Fresh) else None


def last_value(sample: Sample) -> float | None:
    """Return the sample's value even if it is stale, or None if it has none. Never lower anything on it."""
    return sample.value if isinstance(sample, Fresh | Stale) else None


def describe_sample(sample: Sample, unit: str = "") -> str:
    """Format a sample for messages, such as `0.52 s`, `0.52 s, 48 s old` or `no data (...)`."""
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
