"""What arrives now, and what will have by the time a new replica serves.

Arrivals are what finished, and what the work in flight grew by. So they are right while servers are full, and while a backlog is cleared; a replica
that is new has had nothing before, and one that is gone keeps what it had.
"""

from __future__ import annotations

from dataclasses import replace
from math import ceil, fsum

from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.replicas.due_jobs import apart
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.replicas_state import ArrivalsState
from trimtab_controller.model.sample import Signal, fresh_value

RATE_SECONDS, HOUR_SECONDS = 60.0, 3600.0
"""What arrives is a mean over a minute, as each replica is scraped once in it."""
DARK = -1.0
"""What is remembered of one that others outlast without data: what came to it meanwhile did not come in one tick."""
CALM_SECONDS = 180.0
"""Only what is above all of these seconds is a rise; the rest is noise, and comes back."""
STILL_SECONDS = 420.0
"""The usual rise is at most what the load has moved in this time: a flat load expects no wave."""
MOST = 1.2
"""Times what comes now that is expected, where no more came within the last hour: a rise may end before a new replica serves."""
TREND_PART, USUAL = 0.5, 0.8
"""Of the trend, as a rise that lasts as long as a new replica takes is the exception. Of an hour without more on top: waves are usual, a burst is not."""


def count(view: ServiceView, before: ArrivalsState | None) -> ArrivalsState:
    """With what came since the last tick."""
    at, window = view.now, view.policy.spec.signals.window
    before = apart(view, before or ArrivalsState(at, full_at=at + window))
    if not view.trusted:
        return before
    elapsed, total = at - before.at, before.total
    counted = {} if view.service.instances_complete else dict(before.counted)
    for m in view.fleet:
        came = _came(m, before, elapsed)
        if came is not None:
            total, counted[m.name] = total + came[0], came[1]
        elif m.name in before.counted:
            counted[m.name] = DARK
    if counted and all(had == DARK for had in counted.values()):
        return before  # the next sight of them tells what came meanwhile
    full_at = at + window if elapsed > max(window, 2.0 * view.policy.spec.interval) else before.full_at
    totals, minutes = before.totals, before.minutes
    counts = any(Signal.ARRIVED in m.facts.fresh for m in view.serving)
    if not totals or (at < full_at and not counts):  # what finishes stands for what arrives
        totals = ((at - RATE_SECONDS, total - RATE_SECONDS * fsum(m.facts.rate or 0.0 for m in view.serving)),)
    until = max((t for t, _ in totals if t <= at - RATE_SECONDS), default=at)
    while len(totals) > 1 and totals[1][0] <= until - RATE_SECONDS:
        totals = totals[1:]
    state = replace(before, at=at, counted=counted, total=total, totals=(*totals, (at, total)), full_at=full_at)
    if at < full_at or (minutes and at - minutes[-1][0] < RATE_SECONDS):
        return state
    return replace(state, minutes=(*(m for m in minutes if m[0] > at - HOUR_SECONDS), (at, rate(state))))


def rate(state: ArrivalsState, ago: float = 0.0) -> float:
    """Requests/s over the last minute, or over the one that ended so many seconds ago."""
    if not state.totals:
        return 0.0
    until = [point for point in state.totals if point[0] <= state.at - ago] or [state.totals[0]]
    start = next((point for point in reversed(until) if point[0] <= until[-1][0] - RATE_SECONDS), until[0])
    (then, had), (now, has) = start, until[-1]
    return max(has - had, 0.0) / (now - then) if now > then else 0.0


def ahead(state: ArrivalsState, seconds: float, waiting: float = 0.0) -> float:
    """Requests/s to be ready for: what comes now, and the most of the trend, what usually comes on top in that time, and what waits."""
    now, rates = rate(state), [value for _, value in state.minutes]
    if state.at < state.full_at + 2.0 * RATE_SECONDS:
        return now + waiting
    lately = [value for at, value in state.minutes if state.at - CALM_SECONDS < at <= state.at - RATE_SECONDS]
    trend = max(now - max(rate(state, RATE_SECONDS), *lately, 0.0), 0.0) / RATE_SECONDS
    every = (state.minutes[-1][0] - state.minutes[0][0]) / (len(rates) - 1) if len(rates) > 1 else RATE_SECONDS
    apart = max(ceil(seconds / max(every, 1.0)), 1)  # a document in Redis may hold any instants
    grown = sorted(after - before for before, after in zip(rates, rates[apart:], strict=False))
    usual = min(grown[int(USUAL * (len(grown) - 1))], max(rates) - now) if grown else 0.0
    moved = [now, *(value for at, value in state.minutes if at > state.at - STILL_SECONDS)]
    usual, most = min(usual, max(moved) - min(moved)), max([MOST * now, *rates])
    now += trend * RATE_SECONDS / 2.0  # as a mean, it is half a minute old
    return min(now + max(TREND_PART * trend * seconds, usual, waiting), max(most, now))


def _came(m: Member, before: ArrivalsState, elapsed: float) -> tuple[float, float] | None:
    """What came to an instance since the last tick, and what to remember of it; None without data."""
    if m.seen is None:
        return None
    had, has = before.counted.get(m.name), fresh_value(m.seen.signal(Signal.ARRIVED))
    dark = had == DARK
    if has is None:
        if Signal.ARRIVED in m.seen.signals or m.facts.rate is None:
            return None
        inside = fresh_value(m.seen.signal(Signal.QUEUE)) or 0.0  # no counter: the rate stands for what finished
        if had is None or dark:
            return m.facts.rate * elapsed, inside
        inside = had + (inside - had) * min(1.0, elapsed / RATE_SECONDS)  # the rate lags as much
        return m.facts.rate * elapsed + inside - had, inside
    if had is None or dark:  # what a new one has had so far, the others' last scrapes still lack as much
        return 0.0, has
    return has - (had if has > had / 2.0 else 0.0), has  # a counter that begins anew
