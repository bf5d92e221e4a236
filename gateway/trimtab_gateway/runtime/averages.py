"""A moving average over time. This module is pure."""

from math import exp


class DecayingRatio:
    """The ratio of two sums in which older terms fade with a time constant."""

    def __init__(self, memory_seconds: float) -> None:
        self._memory_seconds = memory_seconds
        self._numerator = self._denominator = self._updated_at = 0.0

    def add(self, numerator: float, denominator: float, now: float) -> None:
        """Add a term to each sum."""
        decay = self._decay(now)
        self._numerator = decay * self._numerator + numerator
        self._denominator = decay * self._denominator + denominator
        self._updated_at = now

    def total(self, now: float) -> float:
        """Return the numerator's sum as of `now`."""
        return self._numerator * self._decay(now)

    @property
    def value(self) -> float:
        """The ratio, or 0 before the first term."""
        return self._numerator / self._denominator if self._denominator else 0.0

    def _decay(self, now: float) -> float:
        """Return the part of the sums that remains since the last term."""
        return exp((self._updated_at - now) / self._memory_seconds) if now > self._updated_at else 1.0
