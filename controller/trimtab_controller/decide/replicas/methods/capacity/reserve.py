"""Choose the scale-down window and the headroom by backtesting them on the service's own arriving work.

A replica takes minutes to start, so load that returns sooner than that is served only by replicas that were kept. For
each window, the backtest finds the headroom with which few enough requests would have arrived while too few replicas
were ready, and takes the cheapest pair. It compares rates with rates, so it needs no replica count and no capacity.
"""

from collections.abc import Sequence
from math import ceil, fsum, inf

from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import RATE_WINDOW_SECONDS
from trimtab_controller.model.capacity_state import ArrivalsState, Reserve
from trimtab_controller.model.reason import Code, Reason

WINDOW_MINUTES = (8, 12, 20, 35, 70)
"""The scale-down windows to try. The longest covers an hourly job."""
BUDGET_SHARE = 0.4
"""The part of the SLO's error budget that late replicas may use. The rest covers the backlog that they leave."""
CAPACITY_MARGIN = 1.25
"""A replica meets the SLO up to this multiple of its learned target. Higher saves replicas, but risks the SLO."""
WINDOW_MARGIN = 1.5
"""A longer window than the shortest is stretched by this factor, because the next gap may exceed all earlier ones."""
MAX_HEADROOM = 1.3
"""Load that exceeds every recent peak by more than this is a surge, which only a higher minimum could absorb."""
MAX_BURST_FACTOR = 4.0
"""Bounds the headroom of a steered target, since no factor covers a rise from zero."""


def update_reserve(before: Reserve, arrivals: ArrivalsState, warm_up_seconds: float, quantile: float) -> Reserve:
    """Return the cheapest window and headroom that would have kept the SLO. It is recomputed for each new rate."""
    history = arrivals.rate_history
    if not history or history[-1][0] == before.at:
        return before
    rates = [rps for _, rps in history]
    warm_up_minutes = max(ceil(warm_up_seconds / RATE_WINDOW_SECONDS), 1)
    budget_requests = BUDGET_SHARE * (1.0 - quantile) * fsum(rates)
    peaks_by_window = _trailing_maxima(rates)
    shortfalls = {minutes: _shortfalls(rates, peaks, warm_up_minutes) for minutes, peaks in peaks_by_window.items()}
    foreseeable = [index for index, ratio in enumerate(shortfalls[WINDOW_MINUTES[-1]]) if ratio <= MAX_HEADROOM]
    headrooms = {
        minutes: _headroom_within_budget([(ratios[index], rates[index]) for index in foreseeable], budget_requests)
        for minutes, ratios in shortfalls.items()
    }

    def cost(minutes: int) -> float:
        """Return the relative replica-hours of a window, or infinity if it needs too much headroom."""
        return headrooms[minutes] * fsum(peaks_by_window[minutes]) if headrooms[minutes] <= MAX_HEADROOM else inf

    best = min(WINDOW_MINUTES, key=cost)
    window_minutes = best if best == WINDOW_MINUTES[0] else min(WINDOW_MARGIN * best, WINDOW_MINUTES[-1])
    default_shortfalls = shortfalls[WINDOW_MINUTES[0]]
    missed = fsum(rates[index] for index in foreseeable if default_shortfalls[index] > 1.0)
    surge_headroom = _headroom_within_budget(list(zip(default_shortfalls, rates, strict=True)), budget_requests)
    return Reserve(
        at=history[-1][0],
        window_seconds=window_minutes * RATE_WINDOW_SECONDS,
        headroom=headrooms[best],
        missed_share=missed / fsum(rates) if missed else 0.0,
        burst_factor=min(surge_headroom, MAX_BURST_FACTOR),
    )


def _trailing_maxima(rates: Sequence[float]) -> dict[int, list[float]]:
    """Return, for each window and each minute, the highest rate of the window that ends with that minute."""
    peaks_by_window = {}
    peaks = list(rates)
    covered = 1
    for minutes in WINDOW_MINUTES:
        while covered < minutes:  # each pass extends the last window, and at most doubles it
            shift = min(covered, minutes - covered)
            peaks = [*peaks[:shift], *map(max, peaks[shift:], peaks, strict=False)]
            covered += shift
        peaks_by_window[minutes] = peaks
    return peaks_by_window


def _shortfalls(rates: Sequence[float], peaks: Sequence[float], lag: int) -> list[float]:
    """Return, for each minute, the ratio of its rate to what the ready replicas could serve without headroom.

    A replica is ready if it was wanted `lag` minutes earlier, and still is. The first minutes count as served.
    """
    capacities = (CAPACITY_MARGIN * peak for peak in map(min, peaks, peaks[lag:], strict=False))
    minutes = zip(rates[lag + 1 :], capacities, strict=False)
    return [0.0] * min(lag + 1, len(rates)) + [rate and (rate / ready if ready else inf) for rate, ready in minutes]


def _headroom_within_budget(minutes: list[tuple[float, float]], budget_requests: float) -> float:
    """Return the least headroom with which the minutes that remain short have no more requests than the budget.

    Args:
        minutes: each minute's shortfall and rate.
    """
    for ratio, rate in sorted((minute for minute in minutes if minute[0] > 1.0), reverse=True):
        budget_requests -= rate
        if budget_requests < 0.0:
            return ratio
    return 1.0


def reserve_reason(reserve: Reserve, replicas: int, peak_rps: float, warm_up_seconds: float) -> Reason | None:
    """Return the evidence for keeping replicas, or None if the reserve is no more than any autoscaler's."""
    minutes = reserve.window_seconds / 60.0
    if reserve.window_seconds > Reserve().window_seconds:
        reason = Code.RecurringPeaks(replicas=replicas, peak=peak_rps, minutes=minutes, seconds=warm_up_seconds)
    elif reserve.headroom > 1.0:
        reason = Code.FastRises(replicas=replicas, peak=peak_rps, seconds=warm_up_seconds)
    else:
        return None
    headroom = Code.Headroom(share=reserve.headroom - 1.0) if reserve.headroom > 1.0 else None
    return reason.and_(headroom, Code.Backtest(share=reserve.missed_share))
