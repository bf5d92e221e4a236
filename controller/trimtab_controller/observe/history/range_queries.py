"""Reading of a service's per-minute history, and of other ranges, from Prometheus."""

from array import array
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import groupby, pairwise
from math import ceil, isnan, nan

from trimtab_common.errors import Denied, DependencyError, drop_frames
from trimtab_controller.model.metric_history import MINUTE, Column, MetricHistory
from trimtab_controller.observe.history.gaps import Gap
from trimtab_controller.observe.history.promql import LATENCY_COLUMNS
from trimtab_controller.observe.history.queries import HOUR, HistoryQueries, build_history_queries
from trimtab_controller.observe.history.range_chunks import ChunkedQuery, Points
from trimtab_controller.observe.prometheus.client import PrometheusServer, require_complete
from trimtab_controller.observe.prometheus.retry import Retrier

__all__ = ["build_history_queries", "explain_short_history", "read_history", "read_range"]

MIN_HISTORY_SECONDS = 300
"""The shortest history that yields per-minute values even at one scrape per minute."""
REQUIRED_COLUMNS = (Column.RUNNING, Column.SERVING, Column.RATE)
"""Columns without which a minute is unusable."""
MAX_GAP_MINUTES = 10
"""The longest scrape gap that is filled in from counters. Longer gaps would average away too much."""
STEP_MINUTES = {Column.ITL: 5}
"""Columns that are sampled less often than each minute, because they are only used to fit a curve."""
HISTOGRAM_COLUMNS = frozenset({Column.TTFT, Column.PACE, Column.QUANTILE})
"""Columns with many underlying series, which are read in non-overlapping windows to save work."""
TOKEN_COLUMNS = (Column.PROMPT, Column.ANSWER, Column.CACHE_QUERIES, Column.CACHE_HITS)
COUNTER_COLUMNS = frozenset({Column.RATE, Column.FAILED, Column.PACE, *TOKEN_COLUMNS, *LATENCY_COLUMNS})
"""Columns derived from counters."""
CURVE_COLUMNS = frozenset({Column.ITL, Column.ITL_MEAN})
"""Columns used only for curve fitting, whose gaps need not be filled."""
SERVER_COLUMNS = COUNTER_COLUMNS | {Column.WAITING, Column.IN_FLIGHT}
"""Columns that come from the model servers' own metrics."""


def read_range(server: PrometheusServer, query: str, since: float, until: float, step: float) -> Points:
    """Return a single-series query's (Unix time, value) points, with retries and in chunks that the store accepts.

    The times and `step` are rounded to whole seconds.

    Raises:
        DependencyError: a part of the range cannot be read.
    """
    points: list[tuple[float, float]] = []
    for chunk in ChunkedQuery(Retrier(server), query, round(step)).read(round(since), round(until)):
        if chunk.error is not None:
            raise chunk.error
        points += chunk.points
    return tuple(points)


def explain_short_history(server: PrometheusServer, description: str, until: float, series: str = "up") -> str | None:
    """Return a message if the series began too recently to be replayed, or None otherwise.

    Args:
        description: how to describe the series in the message.
        until: the end of the last whole minute; newer samples count too.
    """
    ends = round(min(server.clock.time(), until + MINUTE))
    step = 5
    points = read_range(server, f"count({series})", ends - MIN_HISTORY_SECONDS, ends, step)
    if not points or points[0][0] < ends - MIN_HISTORY_SECONDS + step:
        return None
    has = f"{ends - points[0][0] + step:.0f} seconds of {description}"
    needs = f"{MIN_HISTORY_SECONDS / MINUTE:.0f} minutes"
    return f"Prometheus has {has}; replay needs at least {needs}, and some days to be worth it. Try again then"


def read_history(server: PrometheusServer, history_queries: HistoryQueries, since: int, until: int) -> MetricHistory:
    """Read a service's per-minute history between two Unix times, filling short scrape gaps from counters.

    Minutes that cannot be read are NaN, and are added to `history_queries.gaps`.
    """
    with suppress(Denied):  # the file may be in the middle of a rotation; a refused query reloads it again
        server.reload_credentials()
    columns, gaps = _read_columns(history_queries, since, until)
    rate = columns[Column.RATE]
    running = columns[Column.RUNNING]
    margin = MINUTE * MAX_GAP_MINUTES
    for edge, at in ((0, since), (len(rate) - 1, until)):
        if isnan(rate[edge]) and not isnan(running[edge]):  # the scrape gap crosses the period's edge
            neighborhood, unread = _read_columns(history_queries, at - margin, at + margin)
            gaps += [replace(gap, first=at, last=at) for gap in unread if gap.column in {None, Column.RATE}]
            for minute in range(max(edge - MAX_GAP_MINUTES, 0), min(edge + MAX_GAP_MINUTES + 1, len(rate))):
                for column in (COUNTER_COLUMNS | {Column.SERVING}) & columns.keys() if isnan(rate[minute]) else ():
                    columns[column][minute] = neighborhood[column][minute - edge + MAX_GAP_MINUTES]
    history_queries.gaps += gaps
    return MetricHistory(history_queries.policy.key, since, columns)


def _read_columns(
    history_queries: HistoryQueries, since: int, until: int
) -> tuple[dict[Column, array[float]], list[Gap]]:
    """Read every column's per-minute values for a period, and return them with the gaps that failures left."""
    minutes = range(since, until + 1, MINUTE)
    columns = {column: array("d", [nan]) * len(minutes) for column in (*REQUIRED_COLUMNS, *history_queries.queries)}
    scraped_once = _scraped_once(history_queries, since, until)
    gaps: list[Gap] = []
    unusable: set[int] = set()
    for column, values in columns.items():
        if column not in history_queries.queries:  # not every preset has a request rate
            continue
        is_plain = scraped_once and column in SERVER_COLUMNS
        query = (history_queries.without_deduplication if is_plain else history_queries.queries)[column]
        for first, last in _usable_periods(minutes, unusable):
            by_time, column_gaps = _read_column(history_queries, column, query, first, last)
            for at, value in by_time.items():
                values[minutes.index(at)] = value
            gaps += column_gaps
        unusable = {at for gap in gaps if gap.column is None for at in range(gap.first, gap.last + 1, MINUTE)}
    for values in columns.values():
        for at in unusable:
            values[minutes.index(at)] = nan
    return columns, gaps + _fill_scrape_gaps(history_queries, since, columns)


def _usable_periods(minutes: range, unusable: Collection[int]) -> Iterator[tuple[int, int]]:
    """Yield the first and last minute of each run of minutes that are not in `unusable`."""
    for is_unusable, run in groupby(minutes, unusable.__contains__):
        if not is_unusable:
            times = list(run)
            yield times[0], times[-1]


def _read_column(
    history_queries: HistoryQueries, column: Column, query: str, since: int, until: int
) -> tuple[dict[int, float], list[Gap]]:
    """Return a column's values by the Unix time of their minute, and the periods that could not be read."""
    step = MINUTE * (history_queries.window if column in HISTOGRAM_COLUMNS else STEP_MINUTES.get(column, 1))
    chunked = history_queries.chunked.setdefault((column, query), ChunkedQuery(history_queries.retrier, query, step))

    def minutes_covered(first_point: int, last_point: int) -> range:
        """Return the period's minutes that these points stand for: each covers the step before it."""
        return range(max(since, first_point - step + MINUTE), min(until, last_point) + 1, MINUTE)

    values: dict[int, float] = {}
    gaps = []
    # Aligned steps give results that do not depend on the period or the chunk size.
    for chunk in chunked.read(ceil(since / step) * step, ceil(until / step) * step):
        for at, value in chunk.points:
            point = round(at / MINUTE) * MINUTE
            values |= dict.fromkeys(minutes_covered(point, point), _rounded(value))
        if chunk.error is not None:
            unread = minutes_covered(chunk.first, chunk.last)
            affected = None if column in REQUIRED_COLUMNS else column
            gaps.append(Gap.after(chunk.error, unread[0], unread[-1], affected))
    return values, gaps


def _scraped_once(history_queries: HistoryQueries, since: int, until: int) -> bool:
    """Return True only if Prometheus confirms that no server was scraped by two targets during the period."""
    if not history_queries.duplicate_check:
        return False
    retrier = history_queries.retrier
    try:
        hours = retrier.call(
            lambda limit: retrier.server.range(history_queries.duplicate_check, since, until + HOUR, HOUR, limit),
            permanent=(DependencyError,),  # the answer only saves work
        )
    except DependencyError:
        return False
    return bool(hours) and not any(count for _, count in hours)


def _fill_scrape_gaps(history_queries: HistoryQueries, since: int, columns: Mapping[Column, array[float]]) -> list[Gap]:
    """Fill short scrape gaps in place from the counters' increase, and return those for which that failed.

    Overloaded servers often miss scrapes, but their counters keep running.
    """
    fillable = {
        column for column in (COUNTER_COLUMNS - CURVE_COLUMNS) & columns.keys() if not all(map(isnan, columns[column]))
    }
    failures: dict[Column, DependencyError] = {}  # such a query is not tried for the other scrape gaps
    gaps = []
    for missed in _find_scrape_gaps(columns):
        ends = since + MINUTE * missed[-1]
        for column, query in history_queries.for_window(float(MINUTE * len(missed))).items():
            if column in fillable and column not in failures:
                try:
                    if (value := _read_value(history_queries.retrier, query, ends)) is not None:
                        columns[column][missed.start : missed.stop] = array("d", [value]) * len(missed)
                except DependencyError as error:
                    failures[column] = drop_frames(error)
        gaps += [Gap.after(failure, since + MINUTE * missed[0], ends, column) for column, failure in failures.items()]
        if not isnan(columns[Column.RATE][missed[0]]):
            serving = columns[Column.SERVING]
            for minute in missed:
                serving[minute] = min(serving[missed.start - 1], serving[missed.stop])
    return gaps


def _find_scrape_gaps(columns: Mapping[Column, array[float]]) -> list[range]:
    """Return the short runs of minutes that have instances but no request rate, between minutes that have one."""
    known = [minute for minute, rate in enumerate(columns[Column.RATE]) if not isnan(rate)]
    runs = (range(before + 1, after) for before, after in pairwise(known))
    running = columns[Column.RUNNING]
    return [run for run in runs if 0 < len(run) <= MAX_GAP_MINUTES and not any(isnan(running[n]) for n in run)]


def _read_value(retrier: Retrier, query: str, at: int) -> float | None:
    """Return a single-series query's value at a Unix time, or None if it has none."""
    series = retrier.call(lambda limit: require_complete(retrier.server.instant_query(query, at, limit))).series
    return _rounded(series[0].value) if series else None


def _rounded(value: float) -> float:
    """Round to six significant digits, which keeps saved histories small."""
    return float(f"{value:.6g}")
