"""Estimate how late samples reach a store, so that queries can ask for a time at which it is complete. No I/O.

A sample is overdue once its predecessor is older than the scrape interval. That is evidence of a lag only if a sample
then arrives, and if this happens repeatedly and to several servers. A store that has stopped, a single outage and a
dead server therefore leave the lag as it is, and their samples become stale.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import ceil, isfinite
from statistics import median_low
from typing import NamedTuple

TOLERATED_INTERVALS = 0.1
"""`rate()` extrapolates over a sample that is overdue by this share of the scrape interval."""
MIN_LAG_SECONDS = 1.0
"""A shorter delay is the jitter of scrapes and clocks."""
MAX_LAG_SECONDS = 240.0
"""Later samples count as stale. Prometheus' lookback of 5 minutes would soon hide them from the measurement."""
STEP_SECONDS = 5.0
"""The lag is rounded up to a multiple of this. Larger steps let more policies share queries, but delay decisions."""
REMEMBERED_DELIVERIES = 8
"""How many of a server's deliveries count. More catch rarer delays, but remember a past incident for longer."""
SHRINK_EVERY_SECONDS = 60.0
"""The lag shrinks by one step in this time. Counters then advance 8 % too fast; faster would look like more load."""


class _Deliveries(NamedTuple):
    """One server's newest sample, how overdue the next one was at the last look, and how overdue earlier ones got."""

    newest_at: float
    overdue_seconds: float
    delays_seconds: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class StoreLag:
    """The lag of one service's samples, and the evidence for it.

    Args:
        measured_at: when the store last had any sample of the service; None if it never had.
        needed_at: when the evidence last asked for the whole lag, or the lag last shrank.
    """

    seconds: float = 0.0
    measured_at: float | None = None
    needed_at: float = 0.0
    servers: Mapping[str, _Deliveries] = field(default_factory=dict)


def measure_store_lag(
    before: StoreLag, newest: Mapping[str, float], now: float, *, scrape_seconds: float, fresh_for_seconds: float
) -> StoreLag:
    """Return the lag, updated with the time of each server's newest sample in the store at this moment."""
    servers = {
        name: _track_deliveries(before.servers.get(name), at, now - at - scrape_seconds)
        for name, at in newest.items()
        if isfinite(at)
    }
    if not servers:
        return before
    if before.measured_at is None:
        # One look cannot tell a late store from a stopped one, so it must not make stale samples fresh.
        overdue = [each.overdue_seconds for each in servers.values() if now - each.newest_at <= fresh_for_seconds]
        return StoreLag(_common_delay(overdue, scrape_seconds), now, now, servers)
    repeated = [sorted(each.delays_seconds)[-2] for each in servers.values() if len(each.delays_seconds) > 1]
    needed_seconds = _common_delay(repeated, scrape_seconds) if repeated else before.seconds
    if needed_seconds >= before.seconds:
        # The time that is read must never move back, or counters would seem to have been reset.
        longest_seconds = before.seconds + max(now - before.measured_at, 0.0)
        return StoreLag(min(needed_seconds, longest_seconds), now, now, servers)
    if now - before.needed_at < SHRINK_EVERY_SECONDS:
        return StoreLag(before.seconds, now, before.needed_at, servers)
    return StoreLag(max(before.seconds - STEP_SECONDS, needed_seconds), now, now, servers)


def _track_deliveries(before: _Deliveries | None, newest_at: float, overdue_seconds: float) -> _Deliveries:
    """Return a server's record. If a sample has arrived, it gains the delay that was seen just before."""
    if before is None:
        return _Deliveries(newest_at, overdue_seconds)
    delays = before.delays_seconds
    if newest_at > before.newest_at:
        delays = (*delays, before.overdue_seconds)[-REMEMBERED_DELIVERIES:]
    return _Deliveries(newest_at, overdue_seconds, delays)


def _common_delay(delays_seconds: Collection[float], scrape_seconds: float) -> float:
    """Return the longest of the servers' delays that the store explains, rounded up; 0 if only one of many is late."""
    if not delays_seconds:
        return 0.0
    # Behind the same lag, delays differ by up to one interval, because each server is scraped at another moment.
    longest_seconds = median_low(delays_seconds) + scrape_seconds
    tolerated_seconds = max(TOLERATED_INTERVALS * scrape_seconds, MIN_LAG_SECONDS)
    late = [seconds for seconds in delays_seconds if tolerated_seconds < seconds <= longest_seconds]
    if len(late) < min(2, len(delays_seconds)):
        return 0.0
    return min(STEP_SECONDS * ceil(max(late) / STEP_SECONDS), MAX_LAG_SECONDS)
