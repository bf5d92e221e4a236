"""Forecast the arrival rate at the time when a replica that is requested now becomes ready."""

from __future__ import annotations

from math import ceil

from trimtab_controller.decide.replicas.arrival_rate import RATE_WINDOW_SECONDS, arrival_rps
from trimtab_controller.model.replicas_state import ArrivalsState

TREND_BASELINE_SECONDS = 180.0
"""Only a rate above every rate of this period counts as a trend. Shorter reacts sooner, but also to noise."""
TREND_DAMPING = 0.5
"""The share of the trend that is extrapolated. Few rises last as long as a replica takes to start."""
TYPICAL_RISE_QUANTILE = 0.8
"""The quantile of the last hour's rises that counts as typical. It covers recurring waves, but not a single burst."""
RECENT_RANGE_SECONDS = 420.0
"""The typical rise is limited to how far the rate has moved in this period, so that a flat load gets no headroom."""
MAX_GROWTH_FACTOR = 1.2
"""The forecast is at most this multiple of the current rate, or the last hour's peak. Higher wastes short rises."""


def forecast_rps(state: ArrivalsState, horizon_seconds: float, backlog_rps: float = 0.0) -> float:
    """Return the arrival rate to provision for: the current rate plus headroom for the next `horizon_seconds`.

    The headroom is the largest of the extrapolated trend, the typical rise within the horizon, and `backlog_rps`,
    which is the extra rate that would clear the waiting requests.
    """
    measured_rps = arrival_rps(state)
    if state.at < state.rates_valid_at + 2.0 * RATE_WINDOW_SECONDS:  # too little history for a trend
        return measured_rps + backlog_rps
    slope = _rising_slope(state, measured_rps)
    current_rps = measured_rps + slope * RATE_WINDOW_SECONDS / 2.0  # a one-minute mean lags by half a minute
    trend_rps = TREND_DAMPING * slope * horizon_seconds
    headroom_rps = max(trend_rps, _typical_rise_rps(state, measured_rps, horizon_seconds), backlog_rps)
    # A rise may end before the replica is ready, so stay near what has been seen.
    cap_rps = max(MAX_GROWTH_FACTOR * measured_rps, current_rps, *(rps for _, rps in state.rate_history))
    return min(current_rps + headroom_rps, cap_rps)


def _rising_slope(state: ArrivalsState, measured_rps: float) -> float:
    """Return how fast the arrival rate is rising above its recent maximum, in requests/s per second; never negative."""
    start = state.at - TREND_BASELINE_SECONDS
    end = state.at - RATE_WINDOW_SECONDS
    earlier_rates = (rps for at, rps in state.rate_history if start < at <= end)
    baseline_rps = max(arrival_rps(state, RATE_WINDOW_SECONDS), *earlier_rates, 0.0)
    return max(measured_rps - baseline_rps, 0.0) / RATE_WINDOW_SECONDS


def _typical_rise_rps(state: ArrivalsState, measured_rps: float, horizon_seconds: float) -> float:
    """Return by how much the arrival rate has typically risen within `horizon_seconds` during the last hour."""
    history = state.rate_history
    rates = [rps for _, rps in history]
    spacing_seconds = RATE_WINDOW_SECONDS
    if len(history) > 1:
        spacing_seconds = (history[-1][0] - history[0][0]) / (len(history) - 1)
    lag = max(ceil(horizon_seconds / max(spacing_seconds, 1.0)), 1)  # stored timestamps may be in any order
    rises = sorted(later - earlier for earlier, later in zip(rates, rates[lag:], strict=False))
    if not rises:
        return 0.0
    typical_rps = rises[int(TYPICAL_RISE_QUANTILE * (len(rises) - 1))]
    below_peak_rps = max(rates) - measured_rps
    recent_rates = [measured_rps, *(rps for at, rps in history if at > state.at - RECENT_RANGE_SECONDS)]
    return min(typical_rps, below_peak_rps, max(recent_rates) - min(recent_rates))
