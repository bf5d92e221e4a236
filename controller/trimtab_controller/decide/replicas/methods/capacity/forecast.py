"""Forecast how much the arriving work will have risen when a replica that is requested now becomes ready."""

from trimtab_controller.model.capacity_state import ArrivalsState

TREND_MINUTES = 10
"""How long a rise must have lasted to be a trend. Shorter also extrapolates noise; longer is late for a ramp."""
SLOPE_MINUTES = 3
"""The span of each slope within that time. A step raises only this many of them."""
MEASUREMENT_LAG_SECONDS = 120.0
"""How far the measured work lags behind the real one."""


def expected_rise(arrivals: ArrivalsState, warm_up_seconds: float) -> float:
    """Extrapolate the slope that all but one of the recent spans have reached. The result is never negative."""
    points = arrivals.rate_history[-TREND_MINUTES:]
    if len(points) < TREND_MINUTES:
        return 0.0
    spans = zip(points, points[SLOPE_MINUTES:], strict=False)
    slopes = sorted((after - before) / (end - start) for (start, before), (end, after) in spans)
    return max(slopes[1], 0.0) * (warm_up_seconds + MEASUREMENT_LAG_SECONDS)
