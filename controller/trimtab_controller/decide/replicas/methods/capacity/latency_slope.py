"""Read the arrivals of servers with a backlog from the slope of their latency.

A full server finishes requests at its capacity, whatever arrives. But a request arrived at its end minus its latency.
The totals of two scrapes therefore tell when the mean request between them arrived, and two such requests give a rate:

    arrivals per second = finished per second / (1 - growth of the latency per second)

That rate is as old as the latency. It is the server's share of the load in the fleet that was ready at that time.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from math import fsum, inf, sqrt
from typing import NamedTuple

from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import ENOUGH_REQUESTS
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.surge_state import ReadyReplicas, ScrapeTotals, TotalsHistory

MIN_SCRAPES = 3
"""These give two mean requests, and so one slope."""
MAX_OVERRUN = 8.0
"""The most that a reading may exceed the throughput by. A latency that jumps would imply infinite arrivals."""
FLEET_HISTORY_SECONDS = 1800.0
"""For how long the number of ready replicas is remembered. It must cover the longest wait in a server."""


class SlopeReading(NamedTuple):
    """What the servers that miss the latency target show together.

    Args:
        servers: their number.
        replicas: the fleet that was ready when the first of their requests arrived.
        arriving_rps: the arrivals of the whole fleet.
        served_rps: what one of them finishes.
        slope: the seconds by which their latency grows in a second.
        error: the relative standard error of both rates.
    """

    servers: int
    replicas: int
    arriving_rps: float
    served_rps: float
    slope: float
    error: float


class _MeanRequest(NamedTuple):
    """The mean of the requests that a server has finished between two scrapes. `number` is its place in the count."""

    number: float
    ended_at: float
    seconds: float

    @property
    def arrived_at(self) -> float:
        return self.ended_at - self.seconds


def record_totals(view: ServiceView, before: TotalsHistory | None) -> TotalsHistory | None:
    """Return the history with this tick's scrapes and ready replicas; None until a server reports its totals."""
    earlier = before or TotalsHistory({}, ())
    scrapes = {}
    for member in view.serving:
        totals = earlier.scrapes.get(member.name, ())
        if (latest := _read_totals(view, member)) is not None:
            scrapes[member.name] = _add_scrape(view, totals, latest)
        elif totals:  # its next answer shows what it has done while its scrapes timed out
            scrapes[member.name] = totals
    return TotalsHistory(scrapes, _add_fleet(view, earlier.fleet)) if scrapes or before else None


def recent_throughput(history: TotalsHistory | None, members: Iterable[Member]) -> float | None:
    """Return these servers' recent throughput per server, plus a standard error; None if that is unknown.

    Unlike a rate from Prometheus, it is right from a server's second scrape on.
    """
    scrapes = () if history is None else (history.scrapes.get(member.name, ()) for member in members)
    spans = [(totals[0], totals[-1]) for totals in scrapes if len(totals) > 1]
    if not spans:
        return None
    requests = fsum(last.finished - first.finished for first, last in spans)
    return (requests + sqrt(requests)) / fsum(last.at - first.at for first, last in spans)


def read_slope(view: ServiceView, history: TotalsHistory) -> SlopeReading | None:
    """Return the reading of the servers whose mean latency exceeds the target; None if there is no such server."""
    target_seconds = view.policy.spec.slo.latency
    answering = (history.scrapes.get(member.name, ()) for member in view.serving if _read_totals(view, member))
    spans = [
        _compare_halves(totals)
        for totals in answering
        if len(totals) >= MIN_SCRAPES and _mean_request(*totals[-2:]).seconds > target_seconds
    ]
    if not spans:
        return None
    requests = fsum(last.number - first.number for first, last in spans)
    serving_seconds = fsum(last.ended_at - first.ended_at for first, last in spans)
    arriving_seconds = fsum(_share_of_time(history.fleet, first.arrived_at, last.arrived_at) for first, last in spans)
    shortest_seconds = serving_seconds / (MAX_OVERRUN * len(spans))
    return SlopeReading(
        servers=len(spans),
        replicas=_count_ready(history.fleet, min(first.arrived_at for first, _ in spans)),
        arriving_rps=requests / max(arriving_seconds, shortest_seconds),
        served_rps=requests / serving_seconds,
        slope=fsum(last.seconds - first.seconds for first, last in spans) / serving_seconds,
        error=1.0 / sqrt(requests),
    )


def _read_totals(view: ServiceView, member: Member) -> ScrapeTotals | None:
    """Return the totals of a server's latest scrape; None if it has none."""
    if member.seen is None:
        return None
    finished = member.seen.optional_signals.get(Signal.FINISHED)
    seconds = member.seen.optional_signals.get(Signal.LATENCY_SUM)
    rate = member.seen.signal(Signal.RATE)
    if finished is None or seconds is None or not isinstance(rate, Fresh):
        return None
    # A page that waits for a thread counts the requests that finish meanwhile.
    delay_seconds = member.seen.optional_signals.get(Signal.SCRAPE_DURATION, 0.0)
    return ScrapeTotals(view.service.metrics_at - rate.age_seconds + delay_seconds, finished, seconds)


def _add_scrape(view: ServiceView, totals: tuple[ScrapeTotals, ...], latest: ScrapeTotals) -> tuple[ScrapeTotals, ...]:
    """Add a scrape with new requests. While the server is late, keep earlier ones until they hold enough requests."""
    if not totals or latest.finished < totals[-1].finished or latest.seconds < totals[-1].seconds:
        return (latest,)  # the server has restarted
    if any(now <= before for now, before in zip(latest, totals[-1], strict=True)):
        return totals
    totals = (*totals, latest)
    target_seconds = view.policy.spec.slo.latency
    is_late = _mean_request(*totals[-2:]).seconds > target_seconds
    while len(totals) > MIN_SCRAPES:
        was_late = _mean_request(*totals[:2]).seconds > target_seconds
        has_enough = latest.finished - totals[2].finished >= ENOUGH_REQUESTS / len(view.serving)
        if is_late and was_late and not has_enough:
            break
        totals = totals[1:]
    return totals


def _compare_halves(totals: Sequence[ScrapeTotals]) -> tuple[_MeanRequest, _MeanRequest]:
    """Return the mean request of the earlier scrapes, and that of the later ones."""
    middle = totals[len(totals) // 2]
    return _mean_request(totals[0], middle), _mean_request(middle, totals[-1])


def _add_fleet(view: ServiceView, fleet: tuple[ReadyReplicas, ...]) -> tuple[ReadyReplicas, ...]:
    """Note a change in the number of ready replicas. The pods' own times would come from another clock."""
    if not fleet or fleet[-1].replicas != len(view.serving):
        since = view.now - view.policy.spec.interval / 2.0  # it changed at some time after the last tick
        fleet = (*fleet, ReadyReplicas(since, len(view.serving)))
    has_expired = len(fleet) > 1 and fleet[1].since < view.now - FLEET_HISTORY_SECONDS
    return fleet[1:] if has_expired else fleet


def _mean_request(before: ScrapeTotals, after: ScrapeTotals) -> _MeanRequest:
    return _MeanRequest(
        number=(before.finished + after.finished) / 2.0,
        ended_at=(before.at + after.at) / 2.0,
        seconds=(after.seconds - before.seconds) / (after.finished - before.finished),
    )


def _count_ready(fleet: Sequence[ReadyReplicas], at: float) -> int:
    return next((ready for ready in reversed(fleet) if ready.since <= at), fleet[0]).replicas


def _share_of_time(fleet: Sequence[ReadyReplicas], start: float, end: float) -> float:
    """Return a period's length, with each second divided by the replicas that were ready in it."""
    changes = (-inf, *(ready.since for ready in fleet[1:]), inf)
    return fsum(
        max(min(until, end) - max(since, start), 0.0) / max(ready.replicas, 1)
        for ready, (since, until) in zip(fleet, pairwise(changes), strict=True)
    )
