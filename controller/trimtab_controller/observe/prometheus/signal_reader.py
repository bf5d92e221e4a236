"""Reading of all policies' signals from Prometheus at one instant, with batched queries and servers in parallel."""

from __future__ import annotations

import contextlib
import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import BackgroundCall, Deadline
from trimtab_common.errors import DependencyError, as_dependency_error
from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.policy.scrape_defaults import adapt_to_scrape_interval
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.state import retain_only
from trimtab_controller.observe.diagnosis.missing_metrics import diagnose_missing_metrics, suggest_selector_fix
from trimtab_controller.observe.prometheus.client import SYSTEM, PrometheusServer
from trimtab_controller.observe.prometheus.fleet_quantiles import fleet_queries_for
from trimtab_controller.observe.prometheus.optional_signals import read_optional_signals
from trimtab_controller.observe.prometheus.pod_cgroups import explain_missing, find_unlabelled, reads_kubelet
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
from trimtab_controller.observe.prometheus.query_runner import QueryRunner, ServerState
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
    has_requests,
    lacks_age,
    missing_metrics_message,
    selector_text,
)
from trimtab_controller.observe.prometheus.spelling import ORIGINAL_ONLY, respell, spellings_of

SELECTOR_HINT_TTL_SECONDS = 300.0
"""How long a selector hint is reused, and the cap on the backoff between diagnoses that find nothing."""
DIAGNOSIS_TTL_SECONDS = 60.0
"""How long a diagnosis of targets or window is reused. Shorter notices a fix sooner but costs more queries."""
_UNKNOWN = (-math.inf, ScrapeProfile())


class _Diagnosis(NamedTuple):
    """A cached diagnosis of missing request metrics: when they went missing, the expiry, cause and selector hint."""

    since: float
    until: float = -math.inf
    cause: str = ""
    selector_hint: str = ""


@dataclass(slots=True)
class MetricsResult:
    """Each policy's raw metrics and the queries that produced them, by policy key, and the problems encountered."""

    policies: dict[str, PolicyMetrics] = field(default_factory=dict)
    signal_queries: dict[str, tuple[SignalQuery, ...]] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)


class MetricsReader:
    """The reader of all policies' signals, which runs each distinct query once per server and tick.

    Servers are queried in parallel and each server's queries in sequence, so a hung server costs one timeout per tick.
    """

    def __init__(self, settings: Settings, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self._settings = settings
        self._servers: dict[str, _ServerReader] = {}

    def read(self, policies: Sequence[LoadPolicy], at: float, deadline: Deadline) -> MetricsResult:
        """Query all policies' metrics at Unix time `at`. Server failures are returned as problems, not raised."""
        answer = MetricsResult()
        by_url = defaultdict[str, list[LoadPolicy]](list)
        for policy in policies:
            by_url[(policy.spec.signals.prometheus or self._settings.prometheus_url).rstrip("/")].append(policy)
        self._drop_idle(by_url)
        for url, server_policies in by_url.items():
            if url not in self._servers:
                client = PrometheusServer(url, self._settings, self._clock)
                self._servers[url] = _ServerReader(client, BackgroundCall(SYSTEM, self._clock))
            server = self._servers[url]
            server.call.start(partial(server.read, server_policies, at, deadline))
        for url, server_policies in by_url.items():
            server = self._servers[url]
            try:
                part = server.call.result(deadline)
            except Exception as error:  # noqa: BLE001 - one server's failure must not affect the others
                failed = as_dependency_error(SYSTEM, error)
                part = failed_metrics(server_policies, type(failed)(SYSTEM, f"{url}: {failed.message}"))
                for key, metrics in part.policies.items():
                    metrics.scrape_seconds = server.scraping.get(key, _UNKNOWN)[1].scrape_seconds
            answer.policies |= part.policies
            answer.signal_queries |= part.signal_queries
            answer.problems += part.problems
        return answer

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the cached state of every policy whose key is not in `kept`."""
        for server in self._servers.values():
            retain_only(
                kept, server.signal_queries, server.verified_gaps, server.diagnoses, server.scraping, server.unlabelled
            )
            server.warned_ageless.intersection_update(kept)

    def close(self) -> None:
        """Close the connections that are not in use."""
        self._drop_idle({}, max_spare=0)

    def _drop_idle(self, by_url: Mapping[str, object], max_spare: int = 8) -> None:
        """Close clients of servers that are not in `by_url`, once there are too many.

        Some spares are kept, because a tick may cover only some of the policies.
        """
        for url in [url for url in self._servers if url not in by_url]:
            if len(self._servers) > 2 * len(by_url) + max_spare and not self._servers[url].call.busy():
                self._servers.pop(url).client.close()


@dataclass(slots=True)
class _ServerReader:
    """The client of one Prometheus server, with caches by policy key.

    Args:
        signal_queries: each policy's queries, valid while the policy and its scrape profile are unchanged.
        last_batches: the last tick's signal queries and their batched form.
        optional_batches: the last tick's policies with their scrape profiles, and their batched optional queries.
        scraping: the expiry time and the scrape profile.
        verified_gaps: by policy and preset, the signals that were absent when the preset was last verified.
        diagnoses: the diagnosis of each policy that has no request metrics.
        warned_ageless: the policies already warned that their samples' age is unknown.
        unlabelled: the expiry time and the instances whose kubelet exports no `container` label.
    """

    client: PrometheusServer
    call: BackgroundCall[MetricsResult]
    state: ServerState = field(default_factory=ServerState)
    signal_queries: dict[str, tuple[LoadPolicy, ScrapeProfile, tuple[SignalQuery, ...]]] = field(default_factory=dict)
    last_batches: tuple[dict[str, tuple[SignalQuery, ...]], tuple[BatchedQuery, ...]] = ({}, ())
    optional_batches: tuple[tuple[tuple[LoadPolicy, ScrapeProfile], ...], tuple[BatchedQuery, ...]] = ((), ())
    scraping: dict[str, tuple[float, ScrapeProfile]] = field(default_factory=dict)
    verified_gaps: dict[tuple[str, str | None], frozenset[Signal]] = field(default_factory=dict)
    diagnoses: dict[str, _Diagnosis] = field(default_factory=dict)
    warned_ageless: set[str] = field(default_factory=set)
    unlabelled: dict[str, tuple[float, frozenset[str]]] = field(default_factory=dict)

    def read(self, policies: Sequence[LoadPolicy], at: float, deadline: Deadline) -> MetricsResult:
        """Query this server for the policies' signals at Unix time `at`, and diagnose any missing data."""
        runner = QueryRunner(
            self.client, at, deadline, {policy.key: PolicyMetrics() for policy in policies}, self.state
        )
        try:
            self.client.reload_credentials()
        except DependencyError as error:
            runner.down = error
        self._refresh_scrape_profiles(runner, policies)
        signal_queries = {policy.key: self._cached_queries(policy) for policy in policies}
        if signal_queries != self.last_batches[0]:  # batching is costly, and the queries rarely change
            self.last_batches = (
                dict(signal_queries),
                batch_queries(
                    signal_query for policy_queries in signal_queries.values() for signal_query in policy_queries
                ),
            )
        for key, metrics in runner.metrics.items():
            metrics.scrape_seconds = self.scraping[key][1].scrape_seconds
        runner.run_all(self.last_batches[1])
        if runner.down is None:
            self._run_follow_up_queries(runner, signal_queries)
            self._check_kubelets(runner, signal_queries)
        if runner.down is None and runner.answered:
            read_optional_signals(runner, self._cached_optional_batches(policies))
        return MetricsResult(runner.metrics, signal_queries, runner.finish())

    def _cached_optional_batches(self, policies: Sequence[LoadPolicy]) -> tuple[BatchedQuery, ...]:
        """Return the policies' batched optional queries, rebuilding them if a policy or scrape profile has changed."""
        profiles = tuple((policy, self.scraping[policy.key][1]) for policy in policies)
        if profiles != self.optional_batches[0]:
            queries = (query for policy, scraping in profiles for query in _optional_queries(policy, scraping))
            self.optional_batches = profiles, batch_queries(queries)
        return self.optional_batches[1]

    def _refresh_scrape_profiles(self, runner: QueryRunner, policies: Sequence[LoadPolicy]) -> None:
        """Detect the scrape profile of each policy whose cached one is missing or expired."""
        new = [policy for policy in policies if runner.at >= self.scraping.get(policy.key, _UNKNOWN)[0]]
        for key, scraping in (detect_scraping(runner, new) if new else {}).items():
            before = self.scraping.get(key, _UNKNOWN)[1]
            until = runner.at + (
                DETECTION_RETRY_SECONDS if scraping.scrape_seconds is None else DETECTION_TTL_SECONDS
            ) * (runner.down is None)
            self.scraping[key] = (
                until,
                before._replace(
                    scrape_seconds=scraping.scrape_seconds or before.scrape_seconds,
                    labels=scraping.labels,
                    spellings=scraping.spellings or before.spellings,
                ),
            )

    def _cached_queries(self, policy: LoadPolicy) -> tuple[SignalQuery, ...]:
        """Return the policy's signal queries adapted to its scrape profile, rebuilding them if either has changed."""
        key = policy.key
        scraping = self.scraping[policy.key][1]
        if self.signal_queries.get(key, ())[:2] != (policy, scraping):
            self.signal_queries[key] = (
                policy,
                scraping,
                adapt_to_scraping(
                    _default_queries(adapt_to_scrape_interval(policy, scraping.scrape_seconds)), scraping
                ),
            )
        return self.signal_queries[key][2]

    def _run_follow_up_queries(self, runner: QueryRunner, signal_queries: dict[str, tuple[SignalQuery, ...]]) -> None:
        """Investigate gaps in the first results: diagnose missing metrics, date stale samples and verify presets."""
        for policy_queries in signal_queries.values():
            self._diagnose(runner, policy_queries)
        undated = [
            key
            for key in signal_queries
            if lacks_age(runner.metrics[key]) and ScrapeInfo.NEWEST not in runner.metrics[key].failed
        ]
        runner.run_all(
            batch_queries(
                last_seen_query(w) for key in undated for w in signal_queries[key] if w.measurement is ScrapeInfo.NEWEST
            )
        )
        for key in undated if runner.down is None else ():
            self._note_unknown_age(runner, signal_queries[key])
        # A partial result does not prove that a metric is missing.
        answered = [key for key in signal_queries if runner.metrics[key].problem is None]
        gaps = {key: _absent_of_preset(signal_queries[key], runner.metrics[key]) for key in answered}
        unverified = [
            key
            for key, gap in gaps.items()
            if gap and self.verified_gaps.get(_preset_key(signal_queries[key][0].policy)) != gap
        ]
        ages = [
            signal_query
            for key in unverified
            for signal_query in signal_queries[key]
            if signal_query.measurement is ScrapeInfo.NEWEST and signal_query.preset is not None
        ]
        required_names = {
            signal_query.preset: _required_names(signal_query.preset)
            for signal_query in ages
            if signal_query.preset is not None
        }
        for batch in required_metrics_queries(ages, required_names):
            answer = runner.try_run(batch)
            for key, found in (found_metrics(batch, answer) if answer is not None else {}).items():
                preset = (
                    next(signal_query.preset for signal_query in batch.signal_queries if signal_query.policy.key == key)
                    or ""
                )
                scraping, missing = _match_storage(preset, found, self.scraping[key][1])
                if scraping != self.scraping[key][1]:
                    runner.run_all(batch_queries(self._switch(runner, signal_queries, key, scraping)))
                self._record_preset_check(runner, signal_queries[key][0].policy, missing, gaps[key])
        runner.report_failures()

    def _check_kubelets(self, runner: QueryRunner, signal_queries: dict[str, tuple[SignalQuery, ...]]) -> None:
        """Read whole pods where the kubelet exports no `container` label, and report what is still missing."""
        due = [
            policy_queries[0].policy
            for key, policy_queries in signal_queries.items()
            if runner.at >= self.unlabelled.get(key, (-math.inf,))[0]
            and _lacks_kubelet_data(policy_queries, runner.metrics[key])
        ]
        changed: list[SignalQuery] = []
        for key, instances in find_unlabelled(runner, due).items():
            own = instances & runner.metrics[key].names()
            self.unlabelled[key] = runner.at + DETECTION_TTL_SECONDS, own
            if own:
                changed += self._switch(runner, signal_queries, key, self.scraping[key][1]._replace(pod_cgroups=True))
        runner.run_all(batch_queries(changed))
        for key, (_, instances) in self.unlabelled.items():
            if (
                instances
                and key in signal_queries
                and (reason := explain_missing(signal_queries[key], runner.metrics[key], instances))
            ):
                runner.problems.append(Problem(SYSTEM, reason, policy=key))

    def _diagnose(self, runner: QueryRunner, signal_queries: tuple[SignalQuery, ...]) -> None:
        """Diagnose why a policy has no request metrics, caching the result because it costs unbatched queries."""
        policy = signal_queries[0].policy
        metrics = runner.metrics[policy.key]
        if metrics.problem is not None or metrics.failed or has_requests(signal_queries, metrics):
            self.diagnoses.pop(policy.key, None)
            return
        since, until, reason, selector_hint = self.diagnoses.get(policy.key, _Diagnosis(runner.at))
        if runner.at >= until:
            with contextlib.suppress(DependencyError):
                reason = diagnose_missing_metrics(
                    policy, runner.run_diagnostic, lambda: self.client.targets(runner.deadline)
                )
                selector_hint = (
                    suggest_selector_fix(policy, runner.run_diagnostic) if not reason and not metrics.names() else ""
                )
            # An inconclusive diagnosis may be due to a failed scrape or query, so retry it with backoff.
            pause = (
                DIAGNOSIS_TTL_SECONDS
                if reason
                else SELECTOR_HINT_TTL_SECONDS
                if selector_hint
                else min(runner.at - since, SELECTOR_HINT_TTL_SECONDS)
            )
            self.diagnoses[policy.key] = _Diagnosis(since, runner.at + pause, reason, selector_hint)
        metrics.cause = reason
        metrics.selector_hint = selector_hint
        if reason:
            runner.problems.append(
                Problem(SYSTEM, f"no request metrics for {selector_text(policy)}: {reason}", policy=policy.key)
            )

    def _switch(
        self, runner: QueryRunner, signal_queries: dict[str, tuple[SignalQuery, ...]], key: str, scraping: ScrapeProfile
    ) -> list[SignalQuery]:
        """Adopt a newly detected form of storage, and return the queries that must be repeated in this tick."""
        previous = signal_queries[key]
        self.scraping[key] = self.scraping[key][0], scraping
        signal_queries[key] = self._cached_queries(previous[0].policy)
        changed = [
            signal_query
            for signal_query, before in zip(signal_queries[key], previous, strict=True)
            if signal_query.template != before.template
        ]
        for signal_query in changed:
            runner.metrics[key].values.pop(signal_query.measurement, None)
        return changed

    def _record_preset_check(
        self, runner: QueryRunner, policy: LoadPolicy, missing: tuple[str, ...], gap: frozenset[Signal]
    ) -> None:
        """Record which of the preset's required metrics are missing, and report them as a problem if any are."""
        metrics = runner.metrics[policy.key]
        metrics.missing = missing
        if not missing:
            self.verified_gaps[_preset_key(policy)] = gap
        elif not metrics.cause:
            runner.problems.append(Problem(SYSTEM, missing_metrics_message(policy, metrics), policy=policy.key))

    def _note_unknown_age(self, runner: QueryRunner, signal_queries: tuple[SignalQuery, ...]) -> None:
        """Flag a policy whose samples cannot be dated for lack of an `up` series, and warn about it once."""
        policy = signal_queries[0].policy
        metrics = runner.metrics[policy.key]
        metrics.age_unknown = has_no_up(signal_queries, metrics)
        if metrics.age_unknown and policy.key not in self.warned_ageless:
            self.warned_ageless.add(policy.key)
            reason = f"age unknown: no `up` series for {selector_text(policy)}, so its samples are treated as fresh"
            runner.problems.append(Problem(SYSTEM, reason, policy=policy.key))


def failed_metrics(policies: Sequence[LoadPolicy], error: DependencyError) -> MetricsResult:
    """Build a result in which every query of every policy has failed with the given error."""
    answer = MetricsResult(problems=[Problem(error.system, error.message)])
    for policy in policies:
        answer.signal_queries[policy.key] = _default_queries(policy)
        answer.policies[policy.key] = PolicyMetrics()
        for signal_query in answer.signal_queries[policy.key]:
            answer.policies[policy.key].fail(signal_query.measurement, error.message)
    return answer


def _default_queries(policy: LoadPolicy) -> tuple[SignalQuery, ...]:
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
    return tuple(respell(name, preset, spelling) for spelling in spellings_of(preset) for name in (*required, *native))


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


def _preset_key(policy: LoadPolicy) -> tuple[str, str | None]:
    """Return the cache key for preset verification: the policy key and the preset name."""
    return policy.key, policy.spec.signals.preset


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
