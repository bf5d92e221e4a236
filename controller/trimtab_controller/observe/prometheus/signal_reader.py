"""Reading of signals from one Prometheus server, with batched queries that suit how each service is scraped."""

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain

from trimtab_common.policy.instance_labels import is_keyed_by_pod
from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.policy.scrape_defaults import adapt_to_scrape_interval
from trimtab_common.signals import Signal
from trimtab_controller.model.state import retain_only
from trimtab_controller.observe.prometheus.fleet_quantiles import fleet_queries_for
from trimtab_controller.observe.prometheus.optional_signals import read_optional_signals
from trimtab_controller.observe.prometheus.pod_cgroups import find_unlabelled, reads_kubelet
from trimtab_controller.observe.prometheus.pod_prefixes import expected_prefixes, prefixes_of
from trimtab_controller.observe.prometheus.promql import (
    BatchedQuery,
    ScrapeInfo,
    SignalQuery,
    batch_queries,
    last_seen_query,
    optional_queries_for,
    required_metrics_queries,
    signal_queries_for,
)
from trimtab_controller.observe.prometheus.query_runner import QueryRunner
from trimtab_controller.observe.prometheus.scrape_detection import (
    DETECTION_RETRY_SECONDS,
    DETECTION_TTL_SECONDS,
    ScrapeProfile,
    adapt_to_scraping,
    detect_scraping,
    preset_histograms,
)
from trimtab_controller.observe.prometheus.series_matching import (
    PolicyMetrics,
    found_metrics,
    has_no_up,
    lacks_age,
)
from trimtab_controller.observe.prometheus.spelling import ORIGINAL_ONLY, respell, spellings_of
from trimtab_controller.observe.prometheus.store_lag import StoreLag, measure_store_lag

type QueriesByPolicy = dict[str, tuple[SignalQuery, ...]]


@dataclass(slots=True)
class _PolicyCache:
    """What has been detected about how one policy's metrics are stored, and the queries that follow from it.

    Args:
        queries_built_for: the policy and scrape profile for which `queries` are valid.
        verified_gap: the preset, and its signals that were absent although it had all its required metrics.
        unlabelled: the instances whose kubelet exports no `container` label.
    """

    scraping: ScrapeProfile = field(default_factory=ScrapeProfile)
    scraping_expires_at: float = -math.inf
    queries: tuple[SignalQuery, ...] = ()
    queries_built_for: tuple[LoadPolicy, ScrapeProfile] | None = None
    verified_gap: tuple[str, frozenset[Signal]] | None = None
    unlabelled: frozenset[str] = frozenset()
    unlabelled_expires_at: float = -math.inf
    lag: StoreLag = field(default_factory=StoreLag)

    def refresh_queries(self, policy: LoadPolicy) -> tuple[SignalQuery, ...]:
        """Return the policy's queries adapted to the scrape profile, rebuilding them if either has changed."""
        if self.queries_built_for != (policy, self.scraping):
            adapted = adapt_to_scrape_interval(policy, self.scraping.scrape_seconds)
            self.queries = adapt_to_scraping(default_queries(adapted), self.scraping)
            self.queries_built_for = policy, self.scraping
        return self.queries


class SignalReader:
    """The reader of one server's signals. It stores them in the runner's metrics, and records gaps without a cause."""

    def __init__(self) -> None:
        self._policies: dict[str, _PolicyCache] = {}
        # Batching is costly and the queries rarely change, so the last batches are kept with what they were built for.
        self._batches: tuple[QueriesByPolicy, tuple[BatchedQuery, ...]] = ({}, ())
        self._optional_batches: tuple[list[tuple[LoadPolicy, ScrapeProfile]], tuple[BatchedQuery, ...]] = ([], ())

    def read(self, runner: QueryRunner, policies: Sequence[LoadPolicy]) -> QueriesByPolicy:
        """Run the policies' queries, and return them."""
        self._refresh_scrape_profiles(runner, policies)
        queries = {policy.key: self._policies[policy.key].refresh_queries(policy) for policy in policies}
        if queries != self._batches[0]:
            self._batches = dict(queries), batch_queries(chain.from_iterable(queries.values()))
        for key, metrics in runner.metrics.items():
            metrics.scrape_seconds = self.scrape_seconds(key)
            metrics.store_lag_seconds = self._policies[key].lag.seconds
        runner.run_all(self._batches[1])
        self._measure_lags(runner, queries)
        self._follow_pods(runner, queries)
        return queries

    def fill_gaps(self, runner: QueryRunner, queries: QueriesByPolicy) -> None:
        """Read what the first results lack, and update `queries` where metrics turn out to be stored differently."""
        _date_stale_samples(runner, queries)
        self._verify_presets(runner, queries)
        self._read_whole_pods(runner, queries)

    def read_optional(self, runner: QueryRunner, policies: Sequence[LoadPolicy]) -> None:
        """Read the optional signals and the fleets' quantiles, if the server is responding."""
        if runner.down is not None or not runner.answered:
            return
        profiles = [(policy, self._policies[policy.key].scraping) for policy in policies]
        if profiles != self._optional_batches[0]:
            queries = (query for policy, scraping in profiles for query in _optional_queries(policy, scraping))
            self._optional_batches = profiles, batch_queries(queries)
        read_optional_signals(runner, self._optional_batches[1])

    def scrape_profile(self, key: str) -> ScrapeProfile:
        """Return how the metrics of a policy that has been read are stored."""
        return self._policies[key].scraping

    def scrape_seconds(self, key: str) -> float | None:
        """Return a policy's scrape interval, or None if it has not been measured."""
        cache = self._policies.get(key)
        return None if cache is None else cache.scraping.scrape_seconds

    def retain_only(self, kept: Collection[str]) -> None:
        """Forget every policy whose key is not in `kept`."""
        retain_only(kept, self._policies)

    def _refresh_scrape_profiles(self, runner: QueryRunner, policies: Sequence[LoadPolicy]) -> None:
        """Detect the scrape profile of each policy whose cached one is missing or expired."""
        for policy in policies:
            if policy.key not in self._policies:
                self._policies[policy.key] = _PolicyCache(ScrapeProfile(pod_prefixes=expected_prefixes(policy)))
        due = [policy for policy in policies if runner.at >= self._policies[policy.key].scraping_expires_at]
        for key, detected in detect_scraping(runner, due).items():
            cache = self._policies[key]
            cache.scraping = cache.scraping._replace(
                scrape_seconds=detected.scrape_seconds or cache.scraping.scrape_seconds,
                labels=detected.labels,
                spellings=detected.spellings or cache.scraping.spellings,
                is_pushed=cache.scraping.is_pushed if detected.is_pushed is None else detected.is_pushed,
            )
            ttl_seconds = DETECTION_RETRY_SECONDS if detected.scrape_seconds is None else DETECTION_TTL_SECONDS
            cache.scraping_expires_at = runner.at + ttl_seconds if runner.down is None else runner.at

    def _measure_lags(self, runner: QueryRunner, queries: QueriesByPolicy) -> None:
        """Update the lags for the next tick. A policy whose first reading shows a lag is read again at once."""
        if runner.down is not None:
            return
        present = {key: PolicyMetrics() for key in queries if runner.metrics[key].store_lag_seconds}
        runner.run_aside(batch_queries(_age_queries(queries, present)), present)
        repeated: list[SignalQuery] = []
        for key, policy_queries in queries.items():
            cache = self._policies[key]
            scrape_seconds = cache.scraping.scrape_seconds
            if scrape_seconds is None:
                continue
            is_first = cache.lag.measured_at is None
            newest = present.get(key, runner.metrics[key]).values.get(ScrapeInfo.NEWEST, {})
            fresh_for_seconds = policy_queries[0].policy.spec.signals.freshFor
            cache.lag = measure_store_lag(
                cache.lag, newest, runner.at, scrape_seconds=scrape_seconds, fresh_for_seconds=fresh_for_seconds
            )
            if is_first and cache.lag.seconds:
                runner.metrics[key] = PolicyMetrics(scrape_seconds=scrape_seconds, store_lag_seconds=cache.lag.seconds)
                repeated += policy_queries
        runner.run_all(batch_queries(repeated))

    def _follow_pods(self, runner: QueryRunner, queries: QueriesByPolicy) -> None:
        """Limit the queries of pods to those that the services have now, and repeat any that has missed one."""
        repeated: list[SignalQuery] = []
        for key, policy_queries in queries.items():
            if runner.down is not None or not any(query.reads_namespace for query in policy_queries):
                continue
            cache = self._policies[key]
            before = cache.scraping.pod_prefixes
            prefixes = _pod_prefixes(policy_queries[0].policy, runner.metrics[key])
            scraping = cache.scraping._replace(pod_prefixes=prefixes)
            if all(prefix.startswith(before) for prefix in prefixes):
                cache.scraping = scraping
            else:
                repeated += self._switch(runner, queries, key, scraping)
        runner.run_all(batch_queries(repeated))

    def _verify_presets(self, runner: QueryRunner, queries: QueriesByPolicy) -> None:
        """Where a preset's signals are absent, look for its required metrics in every form, and record the missing."""
        gaps = {}
        for key, policy_queries in queries.items():
            metrics = runner.metrics[key]
            preset = policy_queries[0].policy.spec.signals.preset
            if preset is None or metrics.problem is not None:  # a partial result does not prove a metric missing
                continue
            absent = _absent_of_preset(policy_queries, metrics)
            if absent and self._policies[key].verified_gap != (preset, absent):
                gaps[key] = preset, absent
        required_names = {preset: _required_names(preset) for preset, _ in gaps.values()}
        for batch in required_metrics_queries(_age_queries(queries, gaps), required_names):
            answer = runner.try_run(batch)
            if answer is None:
                continue
            for key, found in found_metrics(batch, answer).items():
                cache = self._policies[key]
                preset, _ = gaps[key]
                scraping, missing = _match_storage(preset, found, cache.scraping)
                if scraping != cache.scraping:
                    runner.run_all(batch_queries(self._switch(runner, queries, key, scraping)))
                    if cache.lag.measured_at is None:  # the former queries found no sample
                        self._measure_lags(runner, {key: queries[key]})
                runner.metrics[key].missing = missing
                if not missing:
                    cache.verified_gap = gaps[key]
        runner.report_failures()

    def _read_whole_pods(self, runner: QueryRunner, queries: QueriesByPolicy) -> None:
        """Read the CPU and memory of whole pods where the kubelet exports no `container` label."""
        due = [
            (policy_queries[0].policy, self._policies[key].scraping.pod_prefixes)
            for key, policy_queries in queries.items()
            if runner.at >= self._policies[key].unlabelled_expires_at
            and _lacks_kubelet_data(policy_queries, runner.metrics[key])
        ]
        changed: list[SignalQuery] = []
        for key, instances in find_unlabelled(runner, due).items():
            cache = self._policies[key]
            cache.unlabelled = instances & runner.metrics[key].names()
            cache.unlabelled_expires_at = runner.at + DETECTION_TTL_SECONDS
            if cache.unlabelled:
                changed += self._switch(runner, queries, key, cache.scraping._replace(pod_cgroups=True))
        runner.run_all(batch_queries(changed))
        for key, metrics in runner.metrics.items():
            metrics.unlabelled = self._policies[key].unlabelled

    def _switch(
        self, runner: QueryRunner, queries: QueriesByPolicy, key: str, scraping: ScrapeProfile
    ) -> list[SignalQuery]:
        """Adopt a newly detected form of storage, and return the queries that must be repeated in this tick."""
        previous = queries[key]
        cache = self._policies[key]
        cache.scraping = scraping
        queries[key] = cache.refresh_queries(previous[0].policy)
        pairs = zip(queries[key], previous, strict=True)
        changed = [query for query, before in pairs if query != before]
        for query in changed:
            runner.metrics[key].values.pop(query.measurement, None)
        return changed


def _date_stale_samples(runner: QueryRunner, queries: QueriesByPolicy) -> None:
    """Look back for the last scrape of instances without a timestamp, and flag policies that have no `up` series."""
    undated = [
        key for key in queries if lacks_age(runner.metrics[key]) and ScrapeInfo.NEWEST not in runner.metrics[key].failed
    ]
    for metrics in (runner.metrics[key] for key in undated):
        metrics.interrupted = frozenset(name for name in metrics.names() if metrics.newest(name) is None)
    runner.run_all(batch_queries(map(last_seen_query, _age_queries(queries, undated))))
    if runner.down is None:
        for key in undated:
            runner.metrics[key].age_unknown = has_no_up(queries[key], runner.metrics[key])


def _pod_prefixes(policy: LoadPolicy, metrics: PolicyMetrics) -> tuple[str, ...]:
    """Return the prefixes of the pods that have the service's series. An unnamed pod gives the empty prefix."""
    names = metrics.names()
    if not is_keyed_by_pod(policy):
        names = {metrics.labels.get(name, {}).get("pod", "") for name in names}
    return prefixes_of(names) or expected_prefixes(policy)


def _age_queries(queries: QueriesByPolicy, keys: Iterable[str]) -> list[SignalQuery]:
    """Return these policies' queries for the time of each instance's newest sample."""
    return [query for key in keys for query in queries[key] if query.measurement is ScrapeInfo.NEWEST]


def default_queries(policy: LoadPolicy) -> tuple[SignalQuery, ...]:
    """Return a policy's signal queries with its preset loaded, not adapted to any scrape profile."""
    name = policy.spec.signals.preset
    return signal_queries_for(policy, load_preset(name) if name is not None else None)


def _optional_queries(policy: LoadPolicy, scraping: ScrapeProfile) -> tuple[SignalQuery, ...]:
    """Return a policy's queries for optional signals and the fleet's quantiles, adapted to its scrape profile."""
    name = policy.spec.signals.preset
    preset = None if name is None else load_preset(name)
    policy = adapt_to_scrape_interval(policy, scraping.scrape_seconds)
    queries = optional_queries_for(policy, preset)
    if len(scraping.spellings) <= 1:  # else the sum would cover only the instances with the first spelling
        queries += fleet_queries_for(policy, signal_queries_for(policy, preset))
    return adapt_to_scraping(queries, scraping)


def _required_names(preset: str) -> tuple[str, ...]:
    """Return every name under which a preset's required metrics may be stored."""
    required = load_preset(preset).requires
    native = [name for name in sorted(preset_histograms(preset)) if f"{name}_count" in required]
    names = (respell(name, preset, spelling) for spelling in spellings_of(preset) for name in (*required, *native))
    return tuple(dict.fromkeys(names))


def _match_storage(
    preset: str, found: Collection[str], scraping: ScrapeProfile
) -> tuple[ScrapeProfile, tuple[str, ...]]:
    """Infer the name spelling and histogram form from the found metrics; also return the missing required metrics."""
    in_use = scraping.spellings or ORIGINAL_ONLY
    native_names = {f"{name}_count": name for name in preset_histograms(preset)}
    missing_by_spelling = {}
    for spelling in dict.fromkeys((*in_use, *spellings_of(preset))):
        missing = [name for name in load_preset(preset).requires if respell(name, preset, spelling) not in found]
        if all(name in native_names and respell(native_names[name], preset, spelling) in found for name in missing):
            spellings = scraping.spellings if spelling in in_use else (spelling,)
            return scraping._replace(native=bool(missing), spellings=spellings), ()
        missing_by_spelling[spelling] = tuple(respell(name, preset, spelling) for name in missing)
    return scraping._replace(native=False), missing_by_spelling[in_use[0]]


def _lacks_kubelet_data(signal_queries: Sequence[SignalQuery], metrics: PolicyMetrics) -> bool:
    """Return whether any instance lacks a CPU or memory value that the kubelet should provide."""
    signals = [
        signal_query.measurement
        for signal_query in signal_queries
        if reads_kubelet(signal_query) and signal_query.measurement not in metrics.failed
    ]
    names = metrics.names() if signals else set()
    return any(not names <= metrics.values.get(signal, {}).keys() for signal in signals)


def _absent_of_preset(signal_queries: tuple[SignalQuery, ...], metrics: PolicyMetrics) -> frozenset[Signal]:
    """Return the preset's signals whose query succeeded but returned no series."""
    return frozenset(
        signal_query.measurement
        for signal_query in signal_queries
        if isinstance(signal_query.measurement, Signal)
        and signal_query.preset is not None
        and signal_query.measurement not in metrics.failed
        and not metrics.values.get(signal_query.measurement)
    )
