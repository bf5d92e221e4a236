"""Forecast the arrival rate at the time when a replica that is requested now becomes ready."""

from __future__ import annotations

from math import sqrt

from trimtab_controller.decide.replicas.arrival_rate import RATE_WINDOW_SECONDS, arrival_rps
from trimtab_controller.model.replicas_state import ArrivalsState

NOISE_DEVIATIONS = 3.0
"""A rise within this many standard deviations of Poisson arrivals is noise. More also hides a slow ramp."""
TREND_DAMPING = 0.5
"""The share of the trend that is extrapolated. Few rises last as long as a replica takes to start."""
MAX_GROWTH_FACTOR = 1.2
"""The forecast is at most this multiple of the current rate. Higher wastes short rises."""


def forecast_rps(state: ArrivalsState, horizon_seconds: float, baseline_rps: float) -> float:
    """Return the arrival rate to provision for: the current rate, and part of its trend over `horizon_seconds`.

    Args:
        baseline_rps: the earlier peak for which replicas are kept. Only a rise beyond it is a trend.
    """
    measured_rps = arrival_rps(state)
    if state.at < state.rates_valid_at + 2.0 * RATE_WINDOW_SECONDS:  # too little history for a trend
        return measured_rps
    slope = _rising_slope(measured_rps, baseline_rps)
    current_rps = measured_rps + slope * RATE_WINDOW_SECONDS / 2.0  # a one-minute mean lags by half a minute
    # A rise may end before the replica is ready, so stay near what has been seen.
    cap_rps = max(MAX_GROWTH_FACTOR * measured_rps, current_rps)
    return min(current_rps + TREND_DAMPING * slope * horizon_seconds, cap_rps)


def _rising_slope(measured_rps: float, baseline_rps: float) -> float:
    """Return how fast the arrival rate is rising above the baseline, in requests/s per second; never negative."""
    rise_rps = measured_rps - baseline_rps
    noise_rps = NOISE_DEVIATIONS * sqrt(2.0 * baseline_rps / RATE_WINDOW_SECONDS)  # of the difference of two means
    return rise_rps / RATE_WINDOW_SECONDS if rise_rps > noise_rps else 0.0
