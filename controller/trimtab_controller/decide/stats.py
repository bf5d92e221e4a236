"""What is kept of values over time: a straight line through them as five sums, and the highest of late."""

from __future__ import annotations

Sums = tuple[float, float, float, float, float]
LEAST_SPREAD = 0.03
"""Of the mean x, below which a line is chance."""


def with_point(sums: Sums, x: float, y: float, *, weight: float, kept: float) -> Sums:
    """The sums with one more point, and with so much of the older ones."""
    count, of_x, of_y, of_xx, of_xy = (kept * old for old in sums)
    return count + weight, of_x + weight * x, of_y + weight * y, of_xx + weight * x * x, of_xy + weight * x * y


def rising(sums: Sums) -> tuple[float, float] | None:
    """(y at 0, rise) of the line, both above 0; None where there is no such line."""
    count, x, y, xx, xy = sums
    if count <= 0.0:
        return None
    at, value = x / count, y / count
    # Products, as a power raises an error where it leaves the range of numbers.
    spread, least = xx / count - at * at, LEAST_SPREAD * at
    rise = (xy / count - at * value) / spread if spread > least * least else 0.0
    start = value - rise * at
    return (start, rise) if rise > 0.0 < start else None


def highest_of_late(
    recent: tuple[tuple[float, float], ...], value: float, at: float, seconds: float
) -> tuple[tuple[float, float], ...]:
    """The (instant, value) pairs that may still be the highest of the last so many seconds; the first one is."""
    return (*((t, v) for t, v in recent if t > at - seconds and v > value), (at, value))
