"""Keep the gateways' counts over spans of several lengths, and choose the span from which to take a rate."""

from collections.abc import Iterable, Sequence
from math import fsum, sqrt

from trimtab_controller.decide.admission import MAX_PLAUSIBLE_RPS
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.slots_state import TrafficCounts, TrafficReading
from trimtab_controller.model.snapshot import known
from trimtab_controller.model.traffic import Traffic

HISTORY_SECONDS = 1800.0
"""No rate covers much more time than this, however rare requests are."""
SPAN_RATIO = 1.7
"""A span is dropped if its neighbours differ by less than this factor. Lower finds a change better, in more state."""
ENOUGH_ARRIVALS = 250
"""A steady arrival rate covers this many requests. Fewer take noise for load; more follow a slow rise later."""
CHANGE_DEVIATIONS = 3.2
"""A recent rate this many standard deviations from a longer mean is a change. Fewer start replicas for noise."""


def take_reading(view: ServiceView, traffic: Traffic, before: TrafficReading | None) -> TrafficReading:
    """Return this tick's counters. An unreadable queue counts as unchanged."""
    before = before or TrafficReading(view.now, traffic.totals)
    queued = before.queued if view.queue is None else view.queue.depth
    due_starts = before.due_starts if view.queue is None else view.queue.due_starts
    replicas = max(len(view.serving), sum(server.running > 0 for server in traffic.endpoints.values()))
    open_requests = traffic.open_requests - traffic.open_sockets
    return TrafficReading(view.now, traffic.totals, queued, open_requests, due_starts, replicas)


def counts_between(
    view: ServiceView, before: TrafficReading, after: TrafficReading, slots: float
) -> TrafficCounts | None:
    """Return the counts between two readings; None if the counters were reset or overwritten."""
    seconds = after.at - before.at
    arrivals = after.totals.arrivals - before.totals.arrivals
    completions = after.totals.completions - before.totals.completions
    failures = after.totals.failures - before.totals.failures
    refusals = after.totals.refusals - before.totals.refusals
    busy_seconds = after.totals.busy_seconds - before.totals.busy_seconds
    returned_jobs = after.totals.returned_jobs - before.totals.returned_jobs
    increases = (arrivals, completions, failures, refusals, busy_seconds, returned_jobs)
    if after.totals.since != before.totals.since or not all(0 <= n < MAX_PLAUSIBLE_RPS * seconds for n in increases):
        return None
    newly_queued = after.queued - before.queued
    replica_seconds = max(before.replicas, after.replicas) * seconds
    return TrafficCounts(
        seconds=seconds,
        arrived=arrivals + newly_queued - returned_jobs - max(after.due_starts - before.due_starts, 0),
        finished=completions + failures,
        failed=failures,
        refused=refusals,
        late=max(after.totals.late - before.totals.late, 0),
        opened=after.open_requests - before.open_requests + newly_queued,
        busy_seconds=busy_seconds,
        slot_seconds=min(busy_seconds, slots * replica_seconds),
        replica_seconds=replica_seconds,
        served=seconds * _served_calls_per_second(view),
        completed_seconds=max(after.totals.completed_seconds - before.totals.completed_seconds, 0.0),
        riders=max(after.totals.riders - before.totals.riders, 0),
        shareable_seconds=max(after.totals.shareable_seconds - before.totals.shareable_seconds, 0.0),
        response_seconds=max(after.totals.response_seconds - before.totals.response_seconds, 0.0),
    )


def _served_calls_per_second(view: ServiceView) -> float:
    """Return the servers' own count, without the riders that have been added to their rates."""
    traffic = known(view.service.traffic)
    rider_rps = 0.0 if traffic is None else traffic.rider_rps
    return max(fsum(member.facts.served for member in view.serving) - rider_rps, 0.0)


def extend_spans(spans: Sequence[TrafficCounts], latest: TrafficCounts) -> tuple[TrafficCounts, ...]:
    """Add the latest counts to each span, and begin a new span with them."""
    kept = [latest]
    for span in map(latest.plus, spans):
        if kept[-1].seconds >= HISTORY_SECONDS:
            break
        if len(kept) > 1 and span.seconds < SPAN_RATIO * kept[-2].seconds:
            kept.pop()
        kept.append(span)
    return tuple(kept)


def span_of(spans: Sequence[TrafficCounts], *, seconds: float = 0.0, finished: int = 0) -> TrafficCounts:
    """Return the shortest span with this much time and this many finished calls, or else the longest."""
    longest = spans[-1] if spans else TrafficCounts()
    return next((span for span in spans if span.seconds >= seconds and span.calls >= finished), longest)


def steady_arrivals(spans: Sequence[TrafficCounts]) -> tuple[float, float]:
    """Return the arrivals and the seconds since their rate last changed. Invalid requests, with 4xx, are left out."""
    samples = (
        (max(min(span.arrived, span.finished + span.refused + max(span.opened, 0)), 0), span.seconds) for span in spans
    )
    return _steady_sample(samples)


def _steady_sample(samples: Iterable[tuple[float, float]]) -> tuple[float, float]:
    """Return the longest of these (events, seconds), given shortest first, within which the rate has not changed."""
    shorter = [(0.0, 0.0)]
    for events, seconds in samples:
        if seconds <= 0.0:
            continue
        deviations, sample = max((poisson_deviations(each[0], each[1] * events / seconds), each) for each in shorter)
        if deviations > CHANGE_DEVIATIONS:
            return sample
        shorter.append((events, seconds))
        if events >= ENOUGH_ARRIVALS:
            break
    return shorter[-1]


def poisson_deviations(events: float, expected: float) -> float:
    """Return how many standard deviations a Poisson count is from its expectation, by Anscombe's transform."""
    return 2.0 * abs(sqrt(events + 0.375) - sqrt(expected + 0.375))
