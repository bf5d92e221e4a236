"""Measure the rate at which requests arrive at a service.

Arrivals are the completed requests plus the growth of the requests in flight. Unlike the completion rate, that stays
correct while the servers are saturated or clear a backlog. The requests that gateways hold or refuse are added.
While there are low-priority requests, which the servers cannot tell apart, the gateways' count is used instead.
"""

from __future__ import annotations

from dataclasses import replace
from math import fsum

from trimtab_controller.decide.instance_arrivals import NO_DATA, instance_arrivals
from trimtab_controller.decide.replicas.due_jobs import exclude_due_jobs
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.replicas_state import ArrivalsState
from trimtab_controller.model.sample import Signal

RATE_WINDOW_SECONDS = 60.0
"""The arrival rate is a mean over this time, which covers at least one scrape of every replica."""
HISTORY_SECONDS = 3 * 3600.0
"""How long per-minute arrival rates are kept. Longer learns rarer patterns, but keeps reserves for past ones."""


def count_arrivals(view: ServiceView, before: ArrivalsState | None) -> ArrivalsState:
    """Return the arrivals state, updated with the requests that have arrived since the last tick."""
    now = view.now
    window_seconds = view.policy.spec.signals.window
    before = exclude_due_jobs(view, before or ArrivalsState(now, rates_valid_at=now + window_seconds))
    low_priority = view.low_priority
    if low_priority is not None:
        if low_priority.arrivals is None and not before.totals:
            return before
        before = replace(before, total=before.total + (low_priority.arrivals or 0.0))
    elif view.admission is not None:
        before = replace(before, total=before.total + view.admission.unseen)
    if not view.trusted:
        return before
    total, counters = _add_instances(view, before)
    if low_priority is not None:
        total = before.total
    if counters and all(counter == NO_DATA for counter in counters.values()):
        return before  # keep the counters, so that the next samples reveal what arrived meanwhile
    had_gap = now - before.at > max(window_seconds, 2.0 * view.policy.spec.interval)
    rates_valid_at = now + window_seconds if had_gap else before.rates_valid_at
    totals = before.totals
    has_counters = any(Signal.ARRIVED in member.facts.fresh for member in view.serving)
    if not totals or (now < rates_valid_at and not has_counters):
        # Without a history, assume that requests have been arriving at the current completion rate.
        completed_rps = fsum(member.facts.rate or 0.0 for member in view.serving)
        unseen_rps = 0.0 if view.admission is None else max(view.admission.recent.unseen_rps, 0.0)
        totals = ((now - RATE_WINDOW_SECONDS, total - RATE_WINDOW_SECONDS * (completed_rps + unseen_rps)),)
    totals = (*_last_two_windows(totals, now), (now, total))
    state = replace(before, at=now, counters=counters, total=total, totals=totals, rates_valid_at=rates_valid_at)
    return _record_rate(state)


def arrival_rps(state: ArrivalsState, seconds_ago: float = 0.0) -> float:
    """Return the mean arrival rate over the minute that ended `seconds_ago`."""
    if not state.totals:
        return 0.0
    points = [point for point in state.totals if point[0] <= state.at - seconds_ago] or [state.totals[0]]
    end_at, end_total = points[-1]
    earlier = (point for point in reversed(points) if point[0] <= end_at - RATE_WINDOW_SECONDS)
    start_at, start_total = next(earlier, points[0])
    if end_at <= start_at:
        return 0.0
    return max(end_total - start_total, 0.0) / (end_at - start_at)


def earlier_peak_rps(arrivals: ArrivalsState, window_seconds: float) -> float:
    """Return the highest arrival rate of a window, without the last minute. The servers' metrics reflect it."""
    until = arrivals.at - RATE_WINDOW_SECONDS
    earlier_rates = (rps for at, rps in arrivals.rate_history if arrivals.at - window_seconds < at <= until)
    return max(arrival_rps(arrivals, RATE_WINDOW_SECONDS), *earlier_rates, 0.0)


def _add_instances(view: ServiceView, before: ArrivalsState) -> tuple[float, dict[str, float]]:
    """Return the fleet's new total of arrivals, and the counter to remember for each instance."""
    elapsed_seconds = view.now - before.at
    total = before.total
    counters = {} if view.service.instances_complete else dict(before.counters)
    for member in view.fleet:
        update = instance_arrivals(member, before.counters.get(member.name), elapsed_seconds)
        if update is not None:
            arrivals, counters[member.name] = update
            total += arrivals
        elif member.name in before.counters:
            counters[member.name] = NO_DATA
    return total, counters


def _last_two_windows(totals: tuple[tuple[float, float], ...], now: float) -> tuple[tuple[float, float], ...]:
    """Drop the totals that neither the current nor the previous minute's rate needs."""
    previous_window_end = max((at for at, _ in totals if at <= now - RATE_WINDOW_SECONDS), default=now)
    while len(totals) > 1 and totals[1][0] <= previous_window_end - RATE_WINDOW_SECONDS:
        totals = totals[1:]
    return totals


def _record_rate(state: ArrivalsState) -> ArrivalsState:
    """Append the current arrival rate to the history, once a minute."""
    history = state.rate_history
    if state.at < state.rates_valid_at or (history and state.at - history[-1][0] < RATE_WINDOW_SECONDS):
        return state
    recent = (point for point in history if point[0] > state.at - HISTORY_SECONDS)
    return replace(state, rate_history=(*recent, (state.at, arrival_rps(state))))
