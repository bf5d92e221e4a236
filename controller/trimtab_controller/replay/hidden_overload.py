"""The minutes of a history in which the servers' workers were all busy, although their latency does not show it."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from math import ceil, isfinite, isnan, nan
from statistics import median

from trimtab_controller.model.metric_history import MINUTE, Column, MetricHistory
from trimtab_controller.observe.diagnosis.full_workers import MAX_WORKERS, STEADY_WINDOWS, count_full_workers

HIDDEN_OVERLOAD_SLO_RATIO = 1.1
"""The latency assumed in such a minute, as a multiple of the SLO. The real wait is unknown."""
NOISE_REQUESTS = 0.2
"""How far the measured mean in flight may stay above a replica's workers, when requests are long."""
NEARBY_MINUTES = 5
"""The minutes before and after failed scrapes that show how busy the servers were."""
MIN_NEARLY_FULL_MINUTES = 4
"""How many of those must be nearly full. Fewer can be so by chance."""
MAX_SLOWDOWN = 1.5
"""A mean latency above this multiple of the usual one shows the wait by itself."""
NEARLY_FULL_RATIO = 0.1
"""How far from full the workers may be in such a minute. Higher also blames the load for more network faults."""
MAX_FREE_WORKERS = 0.25
"""The most that this adds up to over a replica's workers."""
COLUMNS_THAT_SHOW_WAITS = (Column.WAITING, Column.OFFERED, Column.ANSWER, Column.TTFT)
"""A history with one of these has a queue signal, a gateway's admission control, or an LLM."""


@dataclass(frozen=True, slots=True)
class FullMinute:
    """A minute in which the workers of all replicas were busy.

    Args:
        workers: a replica's requests in flight.
        replicas: the replicas that served, including those too busy to answer a scrape.
        rps: the requests/s that they completed. More may have arrived.
    """

    workers: int
    replicas: float
    rps: float


def find_full_minutes(past: MetricHistory, window_minutes: int) -> dict[int, FullMinute]:
    """Return, by index, the minutes with a steady whole number in flight, or without scrapes just after reaching it.

    Args:
        window_minutes: the window of the history's rates.
    """
    if any(map(past.known, COLUMNS_THAT_SHOW_WAITS)) or not past.known(Column.IN_FLIGHT):
        return {}
    totals = _total_in_flight(past)
    replicas = _replicas_that_have_answered(past)
    workers = _fewest_workers(_divide(totals, replicas))
    if not 1 <= workers <= MAX_WORKERS:
        return {}
    rate = past.column(Column.RATE)
    serving = past.column(Column.SERVING)
    in_flight = _divide(totals, serving)
    steady = _steady_minutes(past, in_flight, workers, window_minutes)
    full = {minute: FullMinute(workers, serving[minute], rate[minute]) for minute in steady}
    for minute, seconds in _silent_minutes(past, in_flight, workers, replicas).items():
        full[minute] = FullMinute(workers, replicas[minute], replicas[minute] * workers / seconds)
    return full


def _total_in_flight(past: MetricHistory) -> list[float]:
    """Return each minute's requests in flight. Where counters have bridged a gap in the scrapes, use Little's law."""
    minutes = zip(*map(past.column, (Column.IN_FLIGHT, Column.RATE, Column.MEAN)), strict=True)
    return [rate * seconds if isnan(total) else total for total, rate, seconds in minutes]


def _divide(totals: Sequence[float], replicas: Sequence[float]) -> list[float]:
    """Return each minute's total per replica; NaN without replicas."""
    return [total / count if count > 0.0 else nan for total, count in zip(totals, replicas, strict=True)]


def _fewest_workers(in_flight: Sequence[float]) -> int:
    """Return the workers that the highest lasting mean in flight needs. A lower whole number cannot be a limit."""
    values = [value for value in in_flight if isfinite(value)]
    starts = range(0, len(values) - STEADY_WINDOWS + 1, STEADY_WINDOWS // 2)
    levels = [median(values[first : first + STEADY_WINDOWS]) for first in starts]
    return ceil(max(levels, default=0.0) - NOISE_REQUESTS)


def _steady_minutes(past: MetricHistory, in_flight: Sequence[float], workers: int, step: int) -> Iterator[int]:
    """Yield the minutes of each period in which the mean in flight stayed at `workers`, read every `step` minutes."""
    rate = past.column(Column.RATE)
    span = (STEADY_WINDOWS - 1) * step + 1
    for first in range(past.minutes - span + 1):
        windows = slice(first, first + span, step)
        if count_full_workers(in_flight[windows], rate[windows], MINUTE * step) == workers:
            yield from range(first, first + span, step)


def _silent_minutes(
    past: MetricHistory, in_flight: Sequence[float], workers: int, replicas: Sequence[float]
) -> dict[int, float]:
    """Return the minutes in which scrapes failed because the workers were full, each with a request's seconds."""
    latency = past.column(Column.MEAN)
    serving = past.column(Column.SERVING)
    nearly_full = _nearly_full_minutes(in_flight, latency, workers)
    seconds_by_minute = dict[int, float]()
    near_silence = set[int]()
    for silence in _find_silences(past, replicas):
        nearby = nearly_full.intersection(range(silence.start - NEARBY_MINUTES, silence.stop + NEARBY_MINUTES))
        if nearby:
            near_silence |= nearby
            seconds_by_minute |= dict.fromkeys(silence, median(latency[minute] for minute in nearby))
    partly_silent = {minute: latency[minute] for minute in nearly_full if serving[minute] < replicas[minute]}
    # If the same load was mostly served with working scrapes, the network or Prometheus was at fault.
    with_working_scrapes = nearly_full.difference(near_silence, partly_silent)
    if len(near_silence) < max(MIN_NEARLY_FULL_MINUTES, len(with_working_scrapes)):
        return {}
    return partly_silent | seconds_by_minute


def _nearly_full_minutes(in_flight: Sequence[float], latency: Sequence[float], workers: int) -> set[int]:
    """Return the minutes with hardly a free worker, but the usual latency. One that includes the wait would rise."""
    usual_seconds = median([seconds for seconds in latency if seconds > 0.0] or [nan])
    fewest = workers - min(NEARLY_FULL_RATIO * workers, MAX_FREE_WORKERS)
    minutes = enumerate(zip(in_flight, latency, strict=True))
    return {n for n, (count, seconds) in minutes if count >= fewest and 0.0 < seconds <= MAX_SLOWDOWN * usual_seconds}


def _find_silences(past: MetricHistory, replicas: Sequence[float]) -> Iterator[range]:
    """Yield each run of minutes in which at least half of the replicas failed to answer."""
    serving = past.column(Column.SERVING)
    in_flight = past.column(Column.IN_FLIGHT)
    rate = past.column(Column.RATE)

    def is_silent(minute: int) -> bool:
        """Return whether scrapes failed. A gap that counters have bridged lacks only the requests in flight."""
        is_bridged = rate[minute] > 0.0 and isnan(in_flight[minute])
        return replicas[minute] > 0.0 and (is_bridged or not serving[minute] > replicas[minute] / 2.0)

    for is_silence, group in groupby(range(past.minutes), is_silent):
        if is_silence:
            minutes = list(group)
            yield range(minutes[0], minutes[-1] + 1)


def _replicas_that_have_answered(past: MetricHistory) -> list[float]:
    """Return each minute's scrape targets without those that are still starting; 0 while Prometheus has none."""
    counts = []
    count = 0.0
    for running, serving in zip(past.column(Column.RUNNING), past.column(Column.SERVING), strict=True):
        answering = 0.0 if isnan(serving) else serving
        count = 0.0 if isnan(running) else min(running, max(count, answering))
        counts.append(count)
    return counts
