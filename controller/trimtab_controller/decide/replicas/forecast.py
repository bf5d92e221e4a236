"""Forecast the arrival rate at the time when a replica that is requested now becomes ready."""

from __future__ import annotations

from trimtab_controller.decide.replicas.arrival_rate import RATE_WINDOW_SECONDS, arrival_rps
from trimtab_controller.model.replicas_state import ArrivalsState

TREND_BASELINE_SECONDS = 180.0
"""Only a rate above every rate of this period counts as a trend. Shorter reacts sooner, but also to noise."""
TREND_DAMPING = 0.5
"""The share of the trend that is extrapolated. Few rises last as long as a replica takes to start."""
MAX_GROWTH_FACTOR = 1.2
"""The forecast is at most this multiple of the current rate. Higher wastes short rises."""


def forecast_rps(state: ArrivalsState, horizon_seconds: float) -> float:
    """Return the arrival rate to provision for: the current rate, and part of its trend over `horizon_seconds`."""
    measured_rps = arrival_rps(state)
    if state.at < state.rates_valid_at + 2.0 * RATE_WINDOW_SECONDS:  # too little history for a trend
        return measured_rps
    slope = _rising_slope(state, measured_rps)
    current_rps = measured_rps + slope * RATE_WINDOW_SECONDS / 2.0  # a one-minute mean lags by half a minute
    # A rise may end before the replica is ready, so stay near what has been seen.
    cap_rps = max(MAX_GROWTH_FACTOR * measured_rps, current_rps)
    return min(current_rps + TREND_DAMPING * slope * horizon_seconds, cap_rps)


def _rising_slope(state: ArrivalsState, measured_rps: float) -> float:
    """Return how fast the arrival rate is rising above its recent maximum, in requests/s per second; never negative."""
    start = state.at - TREND_BASELINE_SECONDS
    end = state.at - RATE_WINDOW_SECONDS
    earlier_rates = (rps for at, rps in state.rate_history if start < at <= end)
    baseline_rps = max(arrival_rps(state, RATE_WINDOW_SECONDS), *earlier_rates, 0.0)
    return max(measured_rps - baseline_rps, 0.0) / RATE_WINDOW_SECONDS
