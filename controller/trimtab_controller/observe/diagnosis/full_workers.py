"""Recognise servers whose workers are all busy, from their mean requests in flight. No I/O.

A server's timer may start only when a worker takes the request. Its latency is then flat at any load, and its mean in
flight cannot exceed its number of workers. Under overload, the mean stays at that whole number.

A mean can also be whole by chance. But with room to spare, it varies with the arrivals: by at least 1/sqrt(N) for N
random requests in a window. Clients with a fixed concurrency, or an exact pace, can look like full workers.
"""

from collections.abc import Sequence
from math import isfinite, sqrt

STEADY_WINDOWS = 12
"""The consecutive rate windows that are judged. Fewer notice an overload sooner, but can be steady by chance."""
MAX_WORKERS = 16
"""The largest mean that is judged. Servers that hide a wait have few workers, and any large mean is nearly whole."""
MAX_IDLE_RATIO = 0.03
"""The share of its time that a full worker spends outside its timer. Higher also matches more means by chance."""
MAX_DISTANCE_REQUESTS = 0.1
"""The most that this adds up to over a replica's workers."""
MAX_DISPERSION = 0.08
"""The highest variance, as a share of what random arrivals cause. Higher also recognises longer requests."""
MAX_VARIATION_RATIO = 1.2
"""How much more than the request rate the mean may vary. Under evenly paced arrivals, it follows the latency."""
ROUNDING_RATIO = 1e-4
"""A relative variation below this comes from rounding."""


def count_full_workers(in_flight: Sequence[float], fleet_rps: Sequence[float], window_seconds: float) -> int | None:
    """Return the whole number at which a replica's mean in flight stays; None if it does not, or data is missing.

    Args:
        in_flight: the mean of the replicas, in each of `STEADY_WINDOWS` consecutive windows.
        fleet_rps: the request rate of all replicas in the same windows.
    """
    if min(len(in_flight), len(fleet_rps)) < STEADY_WINDOWS or not isfinite(sum(in_flight) + sum(fleet_rps)):
        return None
    mean = sum(in_flight) / len(in_flight)
    workers = round(mean)
    requests_per_window = window_seconds * sum(fleet_rps) / len(fleet_rps)
    if not 1 <= workers <= MAX_WORKERS or requests_per_window <= 0.0:
        return None
    variation = _relative_deviation(in_flight)
    standard_error = mean * variation / sqrt(len(in_flight))
    tolerance = min(MAX_IDLE_RATIO * workers, MAX_DISTANCE_REQUESTS) + 2.0 * standard_error
    if abs(mean - workers) > tolerance or variation > sqrt(MAX_DISPERSION / requests_per_window):
        return None
    follows_latency = variation > MAX_VARIATION_RATIO * _relative_deviation(fleet_rps) + ROUNDING_RATIO
    return None if follows_latency else workers


def _relative_deviation(values: Sequence[float]) -> float:
    """Return the sample standard deviation as a share of the mean. `statistics.stdev` is too slow for a history."""
    mean = sum(values) / len(values)
    return sqrt(sum((value / mean - 1.0) * (value / mean - 1.0) for value in values) / (len(values) - 1))
