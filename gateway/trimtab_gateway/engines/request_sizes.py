"""How a prediction's service time grows with the size of its body. This module is pure.

Bytes predict the time of a text or a recording, but not that of a photo that the model scales down. The relation is
therefore fitted, as time ∝ size^exponent, and all requests count alike unless it is significant.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from math import log
from typing import NamedTuple

from trimtab_gateway.capacity.estimate import PRIOR_VARIANCE, STANDARD_ERRORS

MAX_WORK = 30.0
"""The most usual requests that one counts as. More lets a false Content-Length divert more traffic from its server."""


class Timing(NamedTuple):
    """The service time of one request. Its size is 0 if unknown."""

    log_seconds: float
    size_bytes: int


@dataclass(frozen=True, slots=True)
class SizeModel:
    """Converts a body's size to work, in usual requests. With an exponent of 0, every request is a usual one."""

    exponent: float = 0.0
    usual_bytes: float = 1.0

    def work(self, size_bytes: float) -> float:
        """Return the work of a body. One of unknown size counts as a usual one."""
        if not (self.exponent and size_bytes):
            return 1.0
        work: float = (size_bytes / self.usual_bytes) ** self.exponent
        return min(work, MAX_WORK)


EQUAL_WORK = SizeModel()


class Scatter(NamedTuple):
    """Sums over timings of known size. Squares and products are of logarithms, around their own engine's means."""

    samples: int = 0
    total_bytes: int = 0
    size_squares: float = 0.0
    time_squares: float = 0.0
    products: float = 0.0


def measure_scatter(timings: Iterable[Timing]) -> Scatter:
    """Sum up one engine's timings, by Welford's method."""
    samples = total_bytes = 0
    mean_size = mean_time = size_squares = time_squares = products = 0.0
    for log_seconds, size_bytes in timings:
        if not size_bytes:
            continue
        samples += 1
        total_bytes += size_bytes
        size = log(size_bytes) - mean_size
        time = log_seconds - mean_time
        mean_size += size / samples
        mean_time += time / samples
        weight = 1 - 1 / samples
        size_squares += weight * size * size
        time_squares += weight * time * time
        products += weight * size * time
    return Scatter(samples, total_bytes, size_squares, time_squares, products)


def fit_size_model(scatters: Iterable[Scatter]) -> SizeModel:
    """Regress time on size within each engine, so that a slow one that gets large requests proves nothing."""
    measured = [each for each in scatters if each.samples]
    total = Scatter(*map(sum, zip(*measured, strict=True)))
    spread = total.size_squares + PRIOR_VARIANCE
    slope = total.products / spread
    residual_squares = total.time_squares - slope * total.products + PRIOR_VARIANCE
    degrees_of_freedom = max(total.samples - len(measured) - 1, 1)
    standard_error = (residual_squares / degrees_of_freedom / spread) ** 0.5
    if slope <= STANDARD_ERRORS * standard_error:
        return EQUAL_WORK
    return SizeModel(min(slope, 1.0), total.total_bytes / total.samples)
