"""Measure the rate at which requests arrive at a service.

Arrivals are the completed requests plus the growth of the requests in flight. Unlike the completion rate, that stays
correct while the servers are saturated or clear a backlog. The requests that gateways hold or refuse are added.
"""

from dataclasses import replace
from math import fsum

from trimtab_common.signals import Signal
from trimtab_controller.decide.instance_arrivals import NO_DATA, instance_arrivals, with_current_source
from trimtab_controller.decide.replicas.measure.load import LASTING_GROWTH_FACTOR, Load
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.capacity_state import ArrivalsState

RATE_WINDOW_SECONDS = 60.0
"""The arrival rate is a mean over at least this time, which covers a scrape of every replica."""
ENOUGH_REQUESTS = 250.0
"""Every mean covers this many requests. Fewer take noise for load; more react later where requests are rare."""
MAX_AVERAGING_SECONDS = 900.0
"""No mean covers more time than this, however rare requests are."""
HISTORY_SECONDS = 3 * 3600.0
"""How long per-minute arrival rates are kept. Longer learns rarer patterns, but keeps reserves for past ones."""


def count_arrivals(view: ServiceView, load: Load, before: ArrivalsState | None) -> ArrivalsState:
    """Return the arrivals state, updated with the requests that have arrived since the last tick."""
    now = view.now
    window_seconds = view.policy.spec.signals.window
    before = exclude_due_jobs(view, before or ArrivalsState(now, rates_valid_at=now + window_seconds))
    before = _follow_stored_backlog(view, load, before)
    counted = view.counted_arrivals
    current = with_current_source(view.policy.spec, before, view.fleet)
    if counted is None and current.source != before.source:  # the new counters are only a baseline
        counted = arrival_rps(before) * (now - before.at)
    unseen = 0.0 if view.admission is None else view.admission.unseen
    before = replace(current, total=before.total + (unseen if counted is None else counted))
    if view.trusted:
        total, counters = _add_instances(view, before)
    elif view.service.has_partial_answer and (served_rps := fsum(m.facts.rate or 0.0 for m in view.serving)):
        # Rates are a lower bound, but a counter that lacks some series would seem to have been reset.
        total, counters = before.total + served_rps * (now - before.at), {}
    else:
        return before
    if counted is not None:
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
    totals = _shortest_span((*totals, (now, total)))
    return replace(before, at=now, counters=counters, total=total, totals=totals, rates_valid_at=rates_valid_at)


def exclude_due_jobs(view: ServiceView, before: ArrivalsState) -> ArrivalsState:
    """Subtract the deferred jobs started since the last tick from the arrivals; servers count them as requests."""
    if view.queue is None:
        return before
    started = view.queue.due_starts
    newly_started = 0 if before.due_starts is None else max(started - before.due_starts, 0)
    return replace(before, total=before.total - newly_started, due_starts=started)


def _follow_stored_backlog(view: ServiceView, load: Load, before: ArrivalsState) -> ArrivalsState:
    """Add the lasting growth of the workers' backlog, and subtract what they have taken from it.

    Full replicas finish as much as they can, whatever arrives. A batch comes within one tick, and stays a backlog.
    A backlog is followed until it is gone, also once the replicas can finish the rest within the latency target.
    """
    depth = load.in_workers_queue
    if depth is None:
        return replace(before, stored_backlog=0, stored_growth=0) if before.stored_backlog else before
    # More than the replicas can have served was cancelled or has expired.
    served = load.served_rps * (view.now - before.at)
    drained = min(max(before.stored_backlog - depth, 0), served)
    backlog = depth if load.has_stored_backlog else min(depth, before.stored_backlog)
    growth = max(backlog - before.stored_backlog, 0)
    arrived = min(growth, LASTING_GROWTH_FACTOR * before.stored_growth)
    return replace(before, total=before.total - drained + arrived, stored_backlog=backlog, stored_growth=growth)


def arrival_rps(state: ArrivalsState) -> float:
    """Return the mean arrival rate over the last minute, or over enough requests if that takes longer."""
    if not state.totals:
        return 0.0
    start_at, start_total = state.totals[0]
    end_at, end_total = state.totals[-1]
    return max(end_total - start_total, 0.0) / max(end_at - start_at, RATE_WINDOW_SECONDS)


def with_rate(state: ArrivalsState, rps: float) -> ArrivalsState:
    """Return the state as if requests had arrived at this rate for as long as a mean covers."""
    seconds = max(ENOUGH_REQUESTS / max(rps, ENOUGH_REQUESTS / MAX_AVERAGING_SECONDS), RATE_WINDOW_SECONDS)
    return replace(state, totals=((state.at - seconds, state.total - seconds * rps), (state.at, state.total)))


def record_work(state: ArrivalsState, request_cost: float) -> ArrivalsState:
    """Append the arriving work to the history, once a minute."""
    history = state.rate_history
    if state.at < state.rates_valid_at or (history and state.at - history[-1][0] < RATE_WINDOW_SECONDS):
        return state
    recent = (point for point in history if point[0] > state.at - HISTORY_SECONDS)
    return replace(state, rate_history=(*recent, (state.at, request_cost * arrival_rps(state))))


def peak_work(state: ArrivalsState, since: float) -> float:
    """Return the most work that arrived in any minute after a given time."""
    return max((work for at, work in state.rate_history if since < at), default=0.0)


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


def _shortest_span(totals: tuple[tuple[float, float], ...]) -> tuple[tuple[float, float], ...]:
    """Drop the totals that the arrival rate no longer needs."""
    now, latest = totals[-1]
    starts = (
        index
        for index, (at, total) in enumerate(totals)
        if now - at >= (RATE_WINDOW_SECONDS if latest - total >= ENOUGH_REQUESTS else MAX_AVERAGING_SECONDS)
    )
    return totals[max(starts, default=0) :]
