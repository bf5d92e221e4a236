"""Detection of how a service was scraped in the past, which determines the queries for its history."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from math import ceil, inf

from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError, NotFound, Rejected, TimedOut, Unreachable, drop_frames
from trimtab_common.policy.presets import Preset, load_preset
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.policy.scrape_defaults import SCRAPES_PER_WINDOW
from trimtab_common.signals import Signal
from trimtab_controller.model.metric_history import MINUTE, Column
from trimtab_controller.observe.history.gaps import Gap
from trimtab_controller.observe.history.promql import PRESENCE_INTERVALS, HistoryQueryBuilder
from trimtab_controller.observe.history.range_chunks import ChunkedQuery
from trimtab_controller.observe.prometheus.client import SYSTEM, PartialAnswer, PrometheusServer, require_complete
from trimtab_controller.observe.prometheus.pod_cgroups import find_unlabelled
from trimtab_controller.observe.prometheus.pod_prefixes import prefixes_of
from trimtab_controller.observe.prometheus.promql import (
    BatchedQuery,
    ScrapeInfo,
    batch_queries,
    duration,
    matchers,
    signal_queries_for,
    without_pod_patterns,
)
from trimtab_controller.observe.prometheus.query_runner import QueryRunner, ServerState
from trimtab_controller.observe.prometheus.response import QueryResult
from trimtab_controller.observe.prometheus.retry import Retrier
from trimtab_controller.observe.prometheus.scrape_detection import (
    ScrapeProfile,
    adapt_to_scraping,
    detect_scraping,
    duplicate_scrape_labels,
    preset_histograms,
)
from trimtab_controller.observe.prometheus.series_matching import (
    PolicyMetrics,
    SeriesLabels,
    distribute_series,
    label_reader,
)
from trimtab_controller.observe.prometheus.spelling import ORIGINAL_ONLY, Spelling, in_spellings, respell, spellings_of
from trimtab_controller.observe.prometheus.store_lag import MAX_LAG_SECONDS, StoreLag, measure_store_lag

HOUR = 60 * MINUTE
DEFAULT_SCRAPE_SECONDS = MINUTE / SCRAPES_PER_WINDOW


@dataclass(slots=True)
class HistoryQueries:
    """The range queries for one service's history, and the state of reading them.

    Args:
        queries: a single-series PromQL query for each column.
        for_window: builds the same queries for a window of the given number of seconds.
        window: the minutes that one sample covers.
        lag_seconds: how much of the period's end has not reached the store yet, in whole minutes.
        duplicate_check: PromQL that is 0 for an hour without duplicate scrapes; empty if that cannot be determined.
        without_deduplication: queries without deduplication, three times faster, for periods without duplicate scrapes.
        problems: messages about assumptions that had to be made.
        gaps: the periods that could not be read so far.
        chunked: each query that has been read, with the chunk size that it has reached.
    """

    policy: LoadPolicy
    retrier: Retrier
    queries: Mapping[Column, str]
    for_window: Callable[[float], Mapping[Column, str]]
    window: int
    lag_seconds: int = 0
    duplicate_check: str = ""
    without_deduplication: Mapping[Column, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    gaps: list[Gap] = field(default_factory=list)
    chunked: dict[tuple[Column, str], ChunkedQuery] = field(default_factory=dict)

    @property
    def mark(self) -> str:
        """A fingerprint of the queries. Saved days with another fingerprint are read again."""
        text = "\n".join(f"{name} {without_pod_patterns(query)}" for name, query in self.queries.items())
        return sha256(text.encode()).hexdigest()[:16]


def build_history_queries(
    server: PrometheusServer,
    policy: LoadPolicy,
    since: int,
    until: int,
    *,
    by_cpu: bool = False,
    retrier: Retrier | None = None,
) -> HistoryQueries:
    """Detect how a service was scraped between two Unix times, and build the matching range queries.

    Args:
        by_cpu: also query CPU usage as a share of the requests.
        retrier: the server's retrier, if it has a deadline or is shared with other services.

    Raises:
        DependencyError: Prometheus is unavailable, or has no series of the service in this period (`NotFound`).
    """
    retrier = retrier or Retrier(server)
    preset = None if policy.spec.signals.preset is None else load_preset(policy.spec.signals.preset)
    selector = matchers([policy.spec.instances.selector])
    seen, first_seen, last_seen = _find_service(retrier, policy, preset, since, until)
    scraping, problems = _detect_scraping(retrier, policy, (first_seen + 4 * MINUTE, last_seen))
    last_runner = _RetryingRunner(retrier, last_seen)
    reads_cpu = by_cpu or (preset is not None and Signal.CPU in preset.queries)
    pod_prefixes = _find_pod_prefixes(retrier, seen, since, until)
    scraped = scraping._replace(
        pod_prefixes=pod_prefixes,
        native=_has_native_histograms(retrier, policy, last_seen, scraping.spellings),
        pod_cgroups=reads_cpu and bool(find_unlabelled(last_runner, [(policy, pod_prefixes)])[policy.key]),
    )
    if last_runner.error is not None:
        problems.append(f"CPU usage may be missing, because its labels cannot be read: {last_runner.error.message}")
    scrape_seconds = scraped.scrape_seconds or DEFAULT_SCRAPE_SECONDS

    def queries_for_window(seconds: float, scraped: ScrapeProfile = scraped) -> dict[Column, str]:
        """Build each column's query for a rate window of the given length."""
        signals = policy.spec.signals.model_copy(update={"window": seconds})
        windowed_policy = policy.model_copy(update={"spec": policy.spec.model_copy(update={"signals": signals})})
        queries = HistoryQueryBuilder(windowed_policy, preset, scraped, seen).queries()
        return {column: query for column, query in queries.items() if by_cpu or column is not Column.CPU_USED}

    def queries_across_gap(seconds: float) -> dict[Column, str]:
        """Build the queries for a window that also includes the last scrape before a gap of the given length."""
        return queries_for_window(seconds + PRESENCE_INTERVALS * scrape_seconds)

    required = _first_required(preset, scraped.spellings) if preset else []
    duplicate_check = ""
    if len(required) == 1:
        duplicate_labels = duplicate_scrape_labels(policy, scraped.duplicate_labels)
        duplicate_check = _duplicate_scrapes_query(required[0], selector, duplicate_labels)
    window_seconds = max(float(MINUTE), SCRAPES_PER_WINDOW * scrape_seconds)
    return HistoryQueries(
        policy,
        retrier,
        queries=queries_for_window(window_seconds),
        for_window=queries_across_gap,
        window=int(window_seconds) // MINUTE,
        lag_seconds=min(_measure_missing_end(retrier, policy, scraped, until), until - since),
        duplicate_check=duplicate_check,
        without_deduplication=queries_for_window(window_seconds, scraped._replace(labels=())),
        problems=problems,
    )


class _RetryingRunner(QueryRunner):
    """A runner of detection queries at one Unix time, which retries them and refuses partial answers.

    Attributes:
        error: the last query's failure. Detection itself falls back to defaults without raising.
    """

    def __init__(self, retrier: Retrier, at: float) -> None:
        super().__init__(retrier.server, at, Deadline(inf, retrier.server.clock), {}, ServerState())
        self.error: DependencyError | None = None
        self._retrier = retrier

    def labels(self, series: str) -> tuple[str, ...]:
        """Return the label names of the recent series that match a selector. Not every store offers this."""
        return self._retrier.call(
            lambda limit: self.server.labels(series, self.at, limit), permanent=(Unreachable, TimedOut)
        )

    def rows(self, batch: BatchedQuery) -> QueryResult[SeriesLabels]:
        """Run a batched query and return its series with parsed labels."""
        labels = label_reader(batch)
        try:
            return self._retrier.call(
                lambda limit: require_complete(self.server.read(batch.query, self.at, limit, labels))
            )
        except DependencyError as error:
            self.error = drop_frames(error)
            raise


def _find_service(
    retrier: Retrier, policy: LoadPolicy, preset: Preset | None, since: int, until: int
) -> tuple[str, float, float]:
    """Return a selector of series that show when the service was scraped, and their first and last Unix time."""
    selector = matchers([policy.spec.instances.selector])
    step = max(5 * MINUTE, (until - since) // 5000 // MINUTE * MINUTE)
    begin = until - (until - since) // step * step  # align the steps with `until`
    for metric in ("up", *(_first_required(preset, spellings_of(preset.name)) if preset else ())):
        series = f"{metric}{{{selector}}}"
        chunks = list(ChunkedQuery(retrier, f"count({series})", step).read(begin, until))
        times = [at for chunk in chunks for at, _ in chunk.points]
        if times:
            return series, times[0], times[-1]
        for chunk in chunks:
            if chunk.error is not None:
                raise chunk.error
    advice = f"look at instances.selector of {policy.key}"
    raise NotFound(SYSTEM, f"{retrier.server.url} has no series up{{{selector}}} in this time; {advice}")


def _find_pod_prefixes(retrier: Retrier, series: str, since: int, until: int) -> tuple[str, ...]:
    """Return the prefixes of the pods that had these series between two Unix times, if the store can list them."""
    list_pods = partial(retrier.server.label_values, "pod", series, since - HOUR, until)
    try:
        return prefixes_of(retrier.call(list_pods, permanent=(Unreachable, TimedOut)))
    except DependencyError:  # the whole namespace gives the same result
        return ()


def _detect_scraping(retrier: Retrier, policy: LoadPolicy, times: Sequence[float]) -> tuple[ScrapeProfile, list[str]]:
    """Return a profile that covers how the service was scraped at each of the Unix times, and any warning about it."""
    runners = [_RetryingRunner(retrier, at) for at in dict.fromkeys(times)]
    profiles = [detect_scraping(runner, [policy])[policy.key] for runner in runners]
    scrape_seconds = float(round(max(profile.scrape_seconds or 0.0 for profile in profiles)))
    labels = tuple(sorted({label for profile in profiles for label in profile.labels}))
    spellings = tuple(spelling for spelling in Spelling if any(spelling in profile.spellings for profile in profiles))
    problems = []
    error = next((runner.error for runner in runners if runner.error is not None), None)
    if error is not None and not scrape_seconds:
        if isinstance(error, PartialAnswer) or not isinstance(error, Rejected):
            raise error
        problems.append(f"cannot measure the scrape interval, assuming {DEFAULT_SCRAPE_SECONDS:.0f} s: {error.message}")
    is_pushed = any(profile.is_pushed for profile in profiles)
    profile = ScrapeProfile(scrape_seconds or DEFAULT_SCRAPE_SECONDS, labels, spellings=spellings, is_pushed=is_pushed)
    return profile, problems


def _measure_missing_end(retrier: Retrier, policy: LoadPolicy, scraping: ScrapeProfile, until: int) -> int:
    """Return the seconds before `until` that a late store does not cover yet, rounded up to whole minutes."""
    now = retrier.server.clock.time()
    if now - until >= MAX_LAG_SECONDS:
        return 0
    preset = None if policy.spec.signals.preset is None else load_preset(policy.spec.signals.preset)
    ages = (query for query in signal_queries_for(policy, preset) if query.measurement is ScrapeInfo.NEWEST)
    metrics = PolicyMetrics()
    for batch in batch_queries(adapt_to_scraping(ages, scraping)):
        distribute_series(batch, _RetryingRunner(retrier, now).rows(batch), {policy.key: metrics})
    newest = metrics.values.get(ScrapeInfo.NEWEST, {})
    scrape_seconds = scraping.scrape_seconds or DEFAULT_SCRAPE_SECONDS
    # Whether the store is late or has stopped, the history ends with its samples.
    lag = measure_store_lag(StoreLag(), newest, now, scrape_seconds=scrape_seconds, fresh_for_seconds=inf)
    return MINUTE * ceil(max(until - (now - lag.seconds), 0.0) / MINUTE) if lag.seconds else 0


def _first_required(preset: Preset, spellings: Sequence[Spelling]) -> list[str]:
    """Return the distinct names of the preset's first required metric in these spellings."""
    names = (respell(preset.requires[0], preset.name, spelling) for spelling in spellings or ORIGINAL_ONLY)
    return list(dict.fromkeys(names))


def _duplicate_scrapes_query(metric: str, selector: str, labels: tuple[str, ...]) -> str:
    """Build PromQL that counts series which differ from another only in `labels`, that is, duplicate scrapes."""
    recent = (f"last_over_time({name}{{{selector}}}[{duration(2 * HOUR)}])" for name in (metric, "up"))
    own, targets = (f"count({series}) - count(group without ({', '.join(labels)}) ({series}))" for series in recent)
    return f"{own} + ({targets} or vector(0))"


def _has_native_histograms(retrier: Retrier, policy: LoadPolicy, at: float, spellings: Sequence[Spelling]) -> bool:
    """Return whether the preset's histograms were stored as native histograms at Unix time `at`."""
    preset = policy.spec.signals.preset or ""
    names = preset_histograms(preset) if preset else ()
    selector = matchers([policy.spec.instances.selector])

    def has_series(suffix: str) -> bool:
        """Return whether any of the preset's histograms has series with this name suffix."""
        counts = " or ".join(f"count({name}{suffix}{{{selector}}})" for name in sorted(names))
        query = in_spellings(counts, preset, spellings)
        return bool(retrier.call(lambda limit: require_complete(retrier.server.instant_query(query, at, limit))).series)

    return bool(names) and not has_series("_count") and has_series("")
