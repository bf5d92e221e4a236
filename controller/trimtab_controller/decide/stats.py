"""Incremental statistics that fit into the stored state: a linear regression and a sliding-window maximum."""

from __future__ import annotations

RegressionSums = tuple[float, float, float, float, float]
"""The weighted sums of 1, x, y, x * x and x * y."""
MIN_RELATIVE_SPREAD = 0.03
"""The least standard deviation of x, relative to its mean, at which a fitted slope is more than noise."""


def add_regression_point(sums: RegressionSums, x: float, y: float, *, weight: float, decay: float) -> RegressionSums:
    """Return the regression sums with one more point, after multiplying the older points' weights by `decay`."""
    total_weight, sum_x, sum_y, sum_xx, sum_xy = (decay * old for old in sums)
    return (
        total_weight + weight,
        sum_x + weight * x,
        sum_y + weight * y,
        sum_xx + weight * x * x,
        sum_xy + weight * x * y,
    )


def fit_rising_line(sums: RegressionSums) -> tuple[float, float] | None:
    """Return the (intercept, slope) of the least-squares line, or None unless both are positive."""
    total_weight, sum_x, sum_y, sum_xx, sum_xy = sums
    if total_weight <= 0.0:
        return None
    mean_x = sum_x / total_weight
    mean_y = sum_y / total_weight
    # Multiply rather than square with **, which raises on overflow.
    variance = sum_xx / total_weight - mean_x * mean_x
    min_deviation = MIN_RELATIVE_SPREAD * mean_x
    has_spread = variance > min_deviation * min_deviation
    slope = (sum_xy / total_weight - mean_x * mean_y) / variance if has_spread else 0.0
    intercept = mean_y - slope * mean_x
    return (intercept, slope) if slope > 0.0 and intercept > 0.0 else None


def sliding_window_max(
    recent: tuple[tuple[float, float], ...], value: float, at: float, seconds: float
) -> tuple[tuple[float, float], ...]:
    """Add a sample to a sliding-window maximum over the last `seconds`.

    Returns:
        The (time, value) pairs that can still become the maximum. The first one is the current maximum.
    """
    candidates = ((then, old) for then, old in recent if then > at - seconds and old > value)
    return (*candidates, (at, value))
