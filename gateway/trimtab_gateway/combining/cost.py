"""Learns what a call costs one server, for one kind of request.

    seconds of a call = fixed seconds + padded bytes x seconds per byte

Their ratio, the overhead in bytes, is about 100 for a small encoder on a CPU, and tens of thousands on a GPU. The line
goes through the median call of each power of two of the size, so a stalled call does not move it.
"""

from collections import deque
from math import inf
from statistics import fmean, median
from typing import NamedTuple

CLASS_CALLS = 7
"""The latest calls of each class of size. More are less noisy, and follow a gradual change later."""
MEMORY_CALLS = 256
"""A class without a new call is forgotten after this many others. It must outlast the interval of the checks."""
MIN_SPREAD = 1.8
"""The ratio of the largest size to the smallest that a new line needs. Less would take noise for a slope."""
CHANGE_FACTOR = 3.0
CHANGE_CALLS = 3
"""The model has changed if this many calls in a row are all slower, or all faster, than expected by that factor."""


class _Point(NamedTuple):
    """The median call of a class. Noise is in proportion to the time, so a long call weighs less."""

    size_bytes: float
    seconds: float
    weight: float
    last_call: int


class CallCost:
    """The times of the successful calls, combined or not.

    Attributes:
        largest_bytes: the largest size that has been timed.
    """

    def __init__(self) -> None:
        self._calls = 0
        self._forget()

    def _forget(self) -> None:
        self._samples: dict[int, deque[tuple[int, float]]] = {}
        self._points: dict[int, _Point] = {}
        self._fixed_seconds = self._byte_seconds = 0.0
        self._slow_calls = self._fast_calls = 0
        self.largest_bytes = 0

    @property
    def is_known(self) -> bool:
        """Whether calls of different sizes have been timed."""
        return bool(self._fixed_seconds or self._byte_seconds)

    @property
    def overhead_bytes(self) -> float:
        """The input that takes as long as a call by itself; 0 while that is unknown."""
        if not self.is_known:
            return 0.0
        return self._fixed_seconds / self._byte_seconds if self._byte_seconds else inf

    def expected_seconds(self, size_bytes: float) -> float:
        """Return the time of a call; 0 while that is unknown."""
        return self._fixed_seconds + self._byte_seconds * size_bytes

    def bytes_within(self, seconds: float) -> float:
        """Return the size of a call that takes this long."""
        return (seconds - self._fixed_seconds) / self._byte_seconds if self._byte_seconds else inf

    def record(self, size_bytes: int, seconds: float) -> None:
        """Learn from a call."""
        if seconds <= 0.0:
            return
        self._detect_change(size_bytes, seconds)
        self._calls += 1
        self.largest_bytes = max(self.largest_bytes, size_bytes)
        size_class = size_bytes.bit_length()
        samples = self._samples.setdefault(size_class, deque(maxlen=CLASS_CALLS))
        samples.append((size_bytes, seconds))
        median_bytes, median_seconds = map(median, zip(*samples, strict=True))
        self._points[size_class] = _Point(median_bytes, median_seconds, len(samples) / median_seconds**2, self._calls)
        for old_class in [each for each, point in self._points.items() if self._calls - point.last_call > MEMORY_CALLS]:
            del self._points[old_class], self._samples[old_class]
        self._fit_line()

    def _detect_change(self, size_bytes: int, seconds: float) -> None:
        if not self.is_known:
            return
        ratio = seconds / self.expected_seconds(size_bytes)
        self._slow_calls = self._slow_calls + 1 if ratio > CHANGE_FACTOR else 0
        self._fast_calls = self._fast_calls + 1 if ratio < 1 / CHANGE_FACTOR else 0
        if CHANGE_CALLS in (self._slow_calls, self._fast_calls):
            self._forget()

    def _fit_line(self) -> None:
        """Fit by weighted least squares, with neither term below 0. Keep the last line if the sizes are too alike."""
        sizes, times, weights, _ = zip(*self._points.values(), strict=True)
        if max(sizes) < MIN_SPREAD * min(sizes):
            return
        mean_bytes = fmean(sizes, weights)
        mean_seconds = fmean(times, weights)
        variance = fmean([(size - mean_bytes) ** 2 for size in sizes], weights)
        covariance = fmean([(size - mean_bytes) * time for size, time in zip(sizes, times, strict=True)], weights)
        self._byte_seconds = min(max(covariance / variance, 0.0), mean_seconds / mean_bytes)
        self._fixed_seconds = max(mean_seconds - self._byte_seconds * mean_bytes, 0.0)
