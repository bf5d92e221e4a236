"""Reading of a service's per-minute history from Prometheus, in range queries well below the server's limits."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from math import inf, isnan, nan

from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.errors import NotFound, Rejected, TimedOut
from trimtab_controller.model.metric_history import MINUTE, Column, MetricHistory
from trimtab_controller.model.sample import Signal
from trimtab_controller.observe.history_promql import LATENCY_COLUMNS, PRESENCE_INTERVALS, HistoryQueryBuilder
from trimtab_controller.observe.pod_cgroups import find_unlabelled
from trimtab_controller.observe.prometheus import PrometheusServer
from trimtab_controller.observe.promql import (
    duration,
    matchers,
)
from trimtab_controller.observe.query_runner import QueryRunner, ServerState
from trimtab_controller.observe.scrape_detection import (
    ScrapeProfile,
    detect_scraping,
    duplicate_scrape_labels,
    preset_histograms,
)
from trimtab_controller.observe.spelling import ORIGINAL_ONLY, Spelling, in_spellings, respell, spellings_of
from trimtab_controller.policy.presets import Preset, load_preset
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.policy.scrape_defaults import SCRAPES_PER_WINDOW

MAX_CHUNK_MINUTES = 1440
"""The longest range of one query: a 40 kB response, and an eighth of the points that Prometheus allows."""
MIN_CHUNK_MINUTES = 15
"""The shortest range that is tried before giving up. Shorter ranges would need too many queries."""
CHUNK_TIMEOUT_SECONDS = 2.0
"""A query that takes longer is retried with half the range, which keeps the load on Prometheus low."""
MAX_TIMEOUT_SECONDS = 30.0
"""The timeout of queries that cannot be split further."""
MIN_HISTORY_SECONDS = 300.0
"""The shortest history that yields per-minute values even at one scrape per minute."""
REQUIRED_COLUMNS = frozenset({Column.RATE, Column.SERVING, Column.RUNNING})
"""Columns without which there is no usable history."""
MAX_GAP_MINUTES = 10
"""The longest scrape gap that is filled in from counters. Longer gaps would average away too much."""
STEP_MINUTES = {Column.ITL: 5}
"""Columns that are sampled less often than each minute, because they are only used to fit a curve."""
HISTOGRAM_COLUMNS = frozenset({Column.TTFT, Column.PACE, Column.QUANTILE})
"""Columns with many underlying series, which are read in non-overlapping windows to save work."""
COUNTER_COLUMNS = frozenset(
    {
        Column.RATE,
        Column.FAILED,
        Column.PROMPT,
        Column.ANSWER,
        Column.CACHE_QUERIES,
        Column.CACHE_HITS,
        Column.PACE,
        *LATENCY_COLUMNS,
    }
)
"""Columns derived from counters."""
CURVE_COLUMNS = frozenset({Column.ITL, Column.ITL_MEAN})
"""Columns used only for curve fitting, whose gaps need not be filled."""
SERVER_COLUMNS = COUNTER_COLUMNS | {Column.WAITING, Column.IN_FLIGHT}
"""Columns that come from the model servers' own metrics."""
HOUR = 60 * MINUTE


@dataclass(slots=True)
class HistoryQueries:
    """The range queries for one service's history, and the state of reading them.

    Args:
        queries: a single-series PromQL query for each column.
        for_window: builds the same queries for a window of the given number of seconds.
        window: the minutes that one sample covers.
        duplicate_check: PromQL that is 0 for an hour without duplicate scrapes; empty if that cannot be determined.
        without_deduplication: queries without deduplication, three times faster, for periods without duplicate scrapes.
        problems: messages about columns that could not be read.
        chunk_minutes: each column's chunk size in minutes, if reduced after a slow or rejected query.
        deadline: the overall deadline, after which no more queries are sent.
    """

    policy: LoadPolicy
    queries: Mapping[Column, str]
    for_window: Callable[[float], Mapping[Column, str]]
    window: int
    duplicate_check: str = ""
    without_deduplication: Mapping[Column, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    chunk_minutes: dict[Column, int] = field(default_factory=dict)
    deadline: Deadline = field(default_factory=lambda: Deadline.after(inf))

    @property
    def mark(self) -> str:
        """A fingerprint of the queries. Saved days with another fingerprint are read again."""
        history_queries = (f"{name} {query}" for name, query in self.queries.items())
        return sha256("\n".join(history_queries).encode()).hexdigest()[:16]


def build_history_queries(
    server: PrometheusServer, policy: LoadPolicy, since: int, until: int, *, by_cpu: bool = False
) -> HistoryQueries:
    """Detect how a service was scraped between two Unix times, and build the matching range queries.

    Args:
        by_cpu: also query CPU usage, which is costly because it reads the whole namespace.

    Raises:
        TrimtabError: Prometheus is unavailable, or has no series of the service in this period.
    """
    preset = None if policy.spec.signals.preset is None else load_preset(policy.spec.signals.preset)
    selector = matchers([policy.spec.instances.selector])
    seen = ""
    for metric in ("up", *(_first_required(preset, spellings_of(preset.name)) if preset else ())):
        seen = seen or f"{metric}{{{selector}}}"
        step = max(5 * MINUTE, (until - since) // 5000 // MINUTE * MINUTE)
        begin = until - (until - since) // step * step  # align the steps with `until`
        points = server.range(
            f"count({metric}{{{selector}}})", begin, until, step, Deadline.after(MAX_TIMEOUT_SECONDS, server.clock)
        )
        if points:
            seen = f"{metric}{{{selector}}}"
            break
    else:
        raise NotFound(
            "Prometheus", f"{server.url} has no series {seen} in this time; look at instances.selector of {policy.key}"
        )
    scraping = [
        _detect_scraping_at(server, policy, at) for at in dict.fromkeys((points[0][0] + 4 * MINUTE, points[-1][0]))
    ]
    scrape_interval = (
        float(round(max(detected.scrape_seconds or 0.0 for detected in scraping))) or MINUTE / SCRAPES_PER_WINDOW
    )
    labels = tuple(sorted({label for detected in scraping for label in detected.labels}))
    spellings = tuple(spelling for spelling in Spelling if any(spelling in detected.spellings for detected in scraping))
    reads_cpu = by_cpu or (preset is not None and Signal.CPU in preset.queries)
    scraped = ScrapeProfile(
        scrape_interval,
        labels,
        native=_has_native_histograms(server, policy, selector, points[-1][0], spellings),
        spellings=spellings,
        pod_cgroups=reads_cpu and bool(find_unlabelled(_new_runner(server, points[-1][0]), [policy])[policy.key]),
    )
    required = _first_required(preset, spellings) if preset else []

    def queries_for_window(seconds: float, scraped: ScrapeProfile = scraped) -> dict[Column, str]:
        """Build each column's query for a rate window of the given length."""
        signals = policy.spec.signals.model_copy(update={"window": seconds})
        windowed_policy = policy.model_copy(update={"spec": policy.spec.model_copy(update={"signals": signals})})
        queries = HistoryQueryBuilder(windowed_policy, preset, scraped, seen).queries()
        return {c: query for c, query in queries.items() if by_cpu or c is not Column.CPU_USED}

    window = max(float(MINUTE), SCRAPES_PER_WINDOW * scrape_interval)
    plain = {
        c: query for c, query in queries_for_window(window, scraped._replace(labels=())).items() if c in SERVER_COLUMNS
    }
    return HistoryQueries(
        policy,
        queries_for_window(window),
        lambda seconds: queries_for_window(
            seconds + PRESENCE_INTERVALS * scrape_interval
        ),  # include the last scrape before the window
        max(1, int(window) // MINUTE),
        _duplicate_scrapes_query(required[0], selector, duplicate_scrape_labels(policy, labels))
        if len(required) == 1
        else "",
        plain,
    )


def _first_required(preset: Preset, spellings: Sequence[Spelling]) -> list[str]:
    """Return the name of the preset's first required metric in each spelling."""
    return [
        respell(name, preset.name, spelling) for name in preset.requires[:1] for spelling in spellings or ORIGINAL_ONLY
    ]


def _duplicate_scrapes_query(metric: str, selector: str, labels: tuple[str, ...]) -> str:
    """Build PromQL that counts series which differ from another only in `labels`, that is, duplicate scrapes."""
    recent = (f"last_over_time({name}{{{selector}}}[{duration(2 * HOUR)}])" for name in (metric, "up"))
    own, targets = (f"count({series}) - count(group without ({', '.join(labels)}) ({series}))" for series in recent)
    return f"{own} + ({targets} or vector(0))"


def explain_short_history(server: PrometheusServer, description: str, until: float, series: str = "up") -> str | None:
    """Return a message if the series began too recently to be replayed, or None otherwise.

    Args:
        description: how to describe the series in the message.
        until: the end of the last whole minute; newer samples count too.
    """
    ends = min(server.clock.time(), until + MINUTE)
    step = 5.0
    points = server.range(
        f"count({series})", ends - MIN_HISTORY_SECONDS, ends, step, Deadline.after(MAX_TIMEOUT_SECONDS, server.clock)
    )
    if not points or points[0][0] < ends - MIN_HISTORY_SECONDS + step:
        return None
    has = f"{ends - points[0][0] + step:.0f} seconds of {description}"
    needs = f"{MIN_HISTORY_SECONDS / MINUTE:.0f} minutes"
    return f"Prometheus has {has}; replay needs at least {needs}, and some days to be worth it. Try again then"


def read_history(server: PrometheusServer, history_queries: HistoryQueries, since: int, until: int) -> MetricHistory:
    """Read a service's per-minute history between two Unix times, filling short scrape gaps from counters.

    Raises:
        TrimtabError: Prometheus is unavailable, or rejects even the smallest queries.
    """
    columns = _read_columns(server, history_queries, since, until)
    rate = columns[Column.RATE]
    running = columns[Column.RUNNING]
    margin = MINUTE * MAX_GAP_MINUTES
    for edge, at in ((0, since), (len(rate) - 1, until)):
        if isnan(rate[edge]) and not isnan(running[edge]):  # the gap crosses the period's edge
            neighborhood = _read_columns(server, history_queries, at - margin, at + margin)
            for minute in range(max(edge - MAX_GAP_MINUTES, 0), min(edge + MAX_GAP_MINUTES + 1, len(rate))):
                for column in (COUNTER_COLUMNS | {Column.SERVING}) & columns.keys() if isnan(rate[minute]) else ():
                    columns[column][minute] = neighborhood[column][minute - edge + MAX_GAP_MINUTES]
    return MetricHistory(history_queries.policy.key, since, columns)


def _read_columns(
    server: PrometheusServer, history_queries: HistoryQueries, since: int, until: int
) -> dict[Column, array[float]]:
    """Read every column's per-minute values for a period. An optional column that fails is left as NaN."""
    columns = {Column.RATE: array("d", [nan]) * ((until - since) // MINUTE + 1)}  # not every preset has a rate
    plain = history_queries.without_deduplication if _scraped_once(server, history_queries, since, until) else {}
    for column, query in history_queries.queries.items():
        values = array("d", [nan]) * ((until - since) // MINUTE + 1)
        try:
            _read_in_chunks(server, history_queries, column, since, values, query=plain.get(column, query))
        except (Rejected, TimedOut) as error:
            if column in REQUIRED_COLUMNS:
                raise
            problem = f"{column} cannot be read: {error.message}"
            history_queries.problems += [] if problem in history_queries.problems else [problem]
        columns[column] = values
    _fill_scrape_gaps(server, history_queries, since, columns)
    return columns


def _scraped_once(server: PrometheusServer, history_queries: HistoryQueries, since: int, until: int) -> bool:
    """Return True only if Prometheus confirms that no server was scraped by two targets during the period."""
    if not history_queries.duplicate_check or history_queries.deadline.expired():
        return False
    try:
        hours = server.range(
            history_queries.duplicate_check,
            since,
            until + HOUR,
            HOUR,
            Deadline.after(history_queries.deadline.cap(CHUNK_TIMEOUT_SECONDS), server.clock),
        )
    except (Rejected, TimedOut):
        return False
    return bool(hours) and not any(count for _, count in hours)


def _fill_scrape_gaps(
    server: PrometheusServer, history_queries: HistoryQueries, since: int, columns: Mapping[Column, array[float]]
) -> None:
    """Fill short gaps in the columns in place, from the counters' increase across each gap.

    Overloaded servers often miss scrapes, but their counters keep running.
    """
    rate = columns[Column.RATE]
    running = columns[Column.RUNNING]
    last_known = -1
    fillable = {
        column for column in (COUNTER_COLUMNS - CURVE_COLUMNS) & columns.keys() if not all(map(isnan, columns[column]))
    }
    for minute, value in enumerate(rate):
        if isnan(value):
            continue
        before = last_known
        last_known = minute
        gap = range(before + 1, minute)
        if not gap or len(gap) > MAX_GAP_MINUTES or before < 0 or any(isnan(running[n]) for n in gap):
            continue
        ends = since + MINUTE * gap[-1]
        for column, query in history_queries.for_window(float(MINUTE * len(gap))).items():
            if column in fillable and not history_queries.deadline.expired():
                series = server.instant_query(
                    query, ends, Deadline.after(history_queries.deadline.cap(MAX_TIMEOUT_SECONDS), server.clock)
                ).series
                for n in gap if series else ():
                    columns[column][n] = float(f"{series[0].value:.6g}")
        if not isnan(rate[gap[0]]):
            served = min(columns[Column.SERVING][before], columns[Column.SERVING][minute])
            for n in gap:
                columns[Column.SERVING][n] = served


def _read_in_chunks(
    server: PrometheusServer,
    history_queries: HistoryQueries,
    column: Column,
    since: int,
    values: array[float],
    *,
    query: str,
) -> None:
    """Fill `values` with a query's per-minute results, halving the chunk size when the server is slow or refuses."""
    step_seconds = MINUTE * (history_queries.window if column in HISTOGRAM_COLUMNS else STEP_MINUTES.get(column, 1))
    filled = 0
    while filled < len(values) and not history_queries.deadline.expired():
        span = min(history_queries.chunk_minutes.get(column, MAX_CHUNK_MINUTES), len(values) - filled)
        begin = since + MINUTE * filled
        started_at = server.clock.monotonic()
        smallest = span <= MIN_CHUNK_MINUTES
        try:
            limit = Deadline.after(
                history_queries.deadline.cap(MAX_TIMEOUT_SECONDS if smallest else CHUNK_TIMEOUT_SECONDS), server.clock
            )
            # Align to the step, so that results do not depend on the chunk size. A point covers the minutes before it.
            first, last = (-(-(begin + MINUTE * n) // step_seconds) * step_seconds for n in (0, span - 1))
            points = server.range(query, first, last, step_seconds, limit)
        except (Rejected, TimedOut):
            if smallest:
                raise
            history_queries.chunk_minutes[column] = span // 2
            continue
        if server.clock.monotonic() - started_at > CHUNK_TIMEOUT_SECONDS / 2:
            history_queries.chunk_minutes[column] = max(MIN_CHUNK_MINUTES, span // 2)
        for at, value in points:
            after = round((at - since) / MINUTE) + 1
            rounded = float(f"{value:.6g}")
            for minute in range(max(after - step_seconds // MINUTE, filled), min(after, filled + span)):
                values[minute] = rounded
        filled += span


def _detect_scraping_at(server: PrometheusServer, policy: LoadPolicy, at: float) -> ScrapeProfile:
    """Detect how the policy's instances were scraped at Unix time `at`."""
    return detect_scraping(_new_runner(server, at), [policy])[policy.key]


def _new_runner(server: PrometheusServer, at: float) -> QueryRunner:
    """Create a query runner with empty caches, for instant queries at Unix time `at`."""
    return QueryRunner(server, at, Deadline.after(MAX_TIMEOUT_SECONDS, server.clock), {}, ServerState())


def _has_native_histograms(
    server: PrometheusServer, policy: LoadPolicy, selector: str, at: float, spellings: Sequence[Spelling]
) -> bool:
    """Return whether the preset's histograms were stored as native histograms at Unix time `at`."""
    preset = policy.spec.signals.preset or ""
    names = preset_histograms(preset) if preset else ()

    def has_series(suffix: str) -> bool:
        """Return whether any of the preset's histograms has series with this name suffix."""
        query = " or ".join(f"count({name}{suffix}{{{selector}}})" for name in sorted(names))
        query = in_spellings(query, preset, spellings)
        return bool(server.instant_query(query, at, Deadline.after(MAX_TIMEOUT_SECONDS, server.clock)).series)

    return bool(names) and not has_series("_count") and has_series("")
