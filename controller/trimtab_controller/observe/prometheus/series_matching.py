"""Matching of query results to policies, and classification of each value as fresh, stale, absent or invalid."""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import compress
from sys import intern
from typing import NamedTuple

from trimtab_common.policy.instance_labels import template_labels
from trimtab_common.policy.presets import preset_names
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.model.sample import (
    IDLE,
    Absent,
    Fresh,
    Invalid,
    Sample,
    classify_sample,
    last_value,
)
from trimtab_controller.model.snapshot import PARTIAL_ANSWER
from trimtab_controller.observe.prometheus.promql import (
    FLEET,
    LOOKBACK_SECONDS,
    UP_AGE,
    BatchedQuery,
    Join,
    Measurement,
    ScrapeInfo,
    SignalQuery,
    first_metric_name,
)
from trimtab_controller.observe.prometheus.response import Labels, QueryResult

NAME_MAX_CHARS = 500
"""Length limit of an instance name, which ends up in logs, metrics and rankings. DNS names have up to 253."""
DEFAULT_SCRAPE_INTERVAL_SECONDS = 15.0
"""The scrape interval assumed until it has been measured."""
MAX_RATIOS = {Signal.MEMORY: 100.0, Signal.CPU: 10_000.0, Signal.UTILISATION: 5.0, Signal.ERRORS: 2.0}
"""Above these, a policy's own query has the wrong unit. A pod may use many times the CPU or memory that it requests."""
IGNORED_IN_WRONG_UNIT = (Signal.MEMORY, Signal.CPU)
"""The other ratios stay in use, because dropping their highest values would hide the full and the failing servers."""
_IDLE_WITHOUT_REQUESTS = (
    Signal.LATENCY,
    Signal.LATENCY_QUANTILE,
    Signal.TTFT,
    Signal.ITL,
    Signal.ERRORS,
    Signal.ITL_MEAN,
)


class CounterResets(NamedTuple):
    """The instances whose request counter has kept resetting in the last `seconds`, or why that is unknown."""

    instances: frozenset[str] = frozenset()
    seconds: float = 0.0
    problem: str = ""


@dataclass(slots=True)
class PolicyMetrics:
    """The raw Prometheus results for one policy, before they are classified as samples.

    Args:
        values: each measurement's value by instance name; the maximum if there are several series.
        several: for each signal, the series count of instances that have more than one.
        pods: the measurements that come from pod-level series, whose pods need not be instances.
        labels: each instance's non-selector labels, for the endpoint template.
        failed: the error of each measurement whose query failed.
        missing: the preset's required metrics that have no series.
        cause: a diagnosis of the scrape targets or the rate window, if they are at fault.
        selector_hint: a description of series that almost match the selector, if any.
        age_unknown: whether there is no `up` series from which to tell the samples' age.
        interrupted: the instances with values whose series have ended, so that only a look back can date them.
        unlabelled: the instances whose kubelet exports no `container` label.
        addresses: the addresses of each instance that is scraped at more than one.
        scrape_seconds: the measured scrape interval in seconds, if known.
        store_lag_seconds: how far in the past the policy's queries are evaluated.
        problem: why the results are missing or partial; None if they are complete.
        optional: each optional signal's valid values by instance name.
        fleet: the quantiles of the sum of all histograms that the selector matches.
        full_workers: the whole number at which the servers' mean in flight has recently stayed, if any.
    """

    values: dict[Measurement, Mapping[str, float]] = field(default_factory=dict)
    several: dict[Measurement, Mapping[str, int]] = field(default_factory=dict)
    pods: set[Measurement] = field(default_factory=set)
    labels: dict[str, Mapping[str, str]] = field(default_factory=dict)
    failed: dict[Measurement, str] = field(default_factory=dict)
    missing: tuple[str, ...] = ()
    cause: str = ""
    selector_hint: str = ""
    age_unknown: bool = False
    interrupted: frozenset[str] = frozenset()
    unlabelled: frozenset[str] = frozenset()
    addresses: dict[str, tuple[str, ...]] = field(default_factory=dict)
    scrape_seconds: float | None = None
    store_lag_seconds: float = 0.0
    problem: str | None = None
    optional: dict[Signal, Mapping[str, float]] = field(default_factory=dict)
    fleet: dict[Signal, float] = field(default_factory=dict)
    full_workers: int | None = None
    counter_resets: CounterResets = field(default_factory=CounterResets)

    def fail(self, what: Measurement, reason: str) -> None:
        """Record that a measurement's query failed, and mark the policy's results as incomplete."""
        self.problem = self.problem or reason
        self.failed.setdefault(what, reason)

    def names(self) -> set[str]:
        """Return the names of all instances that have service-level series."""
        return set[str]().union(*(named for what, named in self.values.items() if what not in self.pods))

    def up(self) -> Mapping[str, float]:
        """Return 1 for each target whose last scrape succeeded, and 0 for the other targets."""
        return self.values.get(ScrapeInfo.TARGET, {})

    def has_failed_scrape(self, name: str) -> bool:
        """Return whether an instance's last scrape failed. Where `up` is not read, the end of its series shows that."""
        if name in self.up():
            return self.up()[name] == 0.0
        return name in self.interrupted and self.newest(name) is not None

    def never_up(self) -> set[str]:
        """Return the targets whose scrapes have failed for as far back as Prometheus was asked."""
        failing = {name for name, is_up in self.up().items() if not is_up and not self.newest(name)}
        return failing | {name for name, stamp in self.values.get(ScrapeInfo.NEWEST, {}).items() if stamp == 0.0}

    def newest(self, name: str) -> float | None:
        """Return the Unix time of an instance's newest raw sample, or None if it is unknown."""
        stamp = self.values.get(ScrapeInfo.NEWEST, {}).get(name)
        return stamp if stamp is not None and math.isfinite(stamp) else None


class SeriesLabels(NamedTuple):
    """The labels of one series, split by purpose.

    Args:
        policy_labels: the label values that match the series to its policy.
        name: the instance name; empty if the series has no valid one.
        other_labels: the remaining labels.
    """

    policy_labels: tuple[str, ...]
    name: str
    other_labels: Labels


type _PolicyLabels = tuple[str, ...]
_NO_LABELS: Labels = {}


@dataclass(slots=True)
class _PolicySeries:
    """The part of a query result that belongs to one selector.

    Args:
        values: the value by instance; the maximum if there are several series.
        several: the series count of instances that have more than one.
        labelled: the series that carry additional labels.
    """

    values: dict[str, float] = field(default_factory=dict)
    several: dict[str, int] = field(default_factory=dict)
    labelled: list[tuple[SeriesLabels, float]] = field(default_factory=list)


def label_reader(batch: BatchedQuery) -> Callable[[Labels], SeriesLabels]:
    """Create a function that splits a batched query's label sets into policy labels, instance name and the rest."""
    found_by = batch.labels
    key = batch.key
    places = dict[_PolicyLabels, _PolicyLabels]()
    # Results of unbatched queries keep all labels, to be checked against the selector.
    used = () if batch.join is Join.ASKED else (*found_by, key)

    def row(labels: Labels) -> SeriesLabels:
        """Split one series' labels into the values that identify its policy, its instance name, and the rest."""
        policy_labels = tuple(labels.get(label, "") for label in found_by)
        name = FLEET if key is None else labels.get(key, "")
        if len(name) > NAME_MAX_CHARS or not name.isprintable():
            name = ""
        other_labels = {label: value for label, value in labels.items() if label not in used}
        # Share equal strings and tuples to save memory.
        return SeriesLabels(places.setdefault(policy_labels, policy_labels), intern(name), other_labels or _NO_LABELS)

    return row


def distribute_series(
    batch: BatchedQuery, result: QueryResult[SeriesLabels], into: Mapping[str, PolicyMetrics]
) -> None:
    """Store each series of a batched query's result in the metrics of the policies whose selector it matches."""
    columns = {} if batch.join is Join.ASKED else _group_by_policy(result)
    nothing = _PolicySeries()
    for signal_query, policy_labels in zip(batch.signal_queries, batch.label_values, strict=True):
        metrics = into[signal_query.policy.key]
        try:
            if batch.join is Join.ASKED:
                columns = _group_by_policy(_filter_by_selector(signal_query.policy, result))
            column = columns.get(policy_labels, nothing)
            known = metrics.values.get(signal_query.measurement)
            # Policies in a namespace share one mapping: a copy for each would need pods x policies entries.
            metrics.values[signal_query.measurement] = (
                {**known, **_merge_max(known, column.values)} if known else column.values
            )
            if column.several and isinstance(signal_query.measurement, Signal):
                metrics.several[signal_query.measurement] = column.several
            if batch.join is Join.PODS:
                metrics.pods.add(signal_query.measurement)
            elif column.labelled:
                _keep_labels(signal_query, column, metrics)
        except Exception as error:  # noqa: BLE001 - malformed series must not affect other policies
            metrics.fail(signal_query.measurement, f"the series cannot be read ({type(error).__name__})")
        if result.warnings and metrics.problem is None:
            metrics.problem = f"{PARTIAL_ANSWER}: {'; '.join(result.warnings)}"


def found_metrics(batch: BatchedQuery, result: QueryResult[SeriesLabels]) -> dict[str, set[str]]:
    """Return, by policy key, the values of the `metric` label in the result of a metric-existence query."""
    metrics = defaultdict[_PolicyLabels, set[str]](set)
    for row in result.labels:
        metrics[row.policy_labels].add(row.other_labels.get("metric", ""))
    return {
        signal_query.policy.key: metrics[policy_labels]
        for signal_query, policy_labels in zip(batch.signal_queries, batch.label_values, strict=True)
    }


def classify_samples(
    signal_queries: Collection[SignalQuery], metrics: PolicyMetrics, names: Collection[str], at: float
) -> Mapping[str, Mapping[Signal, Sample]]:
    """Classify each instance's signal values as fresh, stale, absent or invalid; return them by instance name."""
    return {name: _classify_instance(signal_queries, metrics, name, at) for name in names}


def _classify_instance(
    signal_queries: Iterable[SignalQuery], metrics: PolicyMetrics, name: str, at: float
) -> Mapping[Signal, Sample]:
    """Classify all signals of one instance. On a freshly scraped one, an empty histogram counts as idle."""
    samples = {}
    for signal_query in signal_queries:
        signal = signal_query.measurement
        if isinstance(signal, Signal):
            sample = _classify_signal(signal_query, metrics, name, at)
            # Left out rather than invalid: a gap in the data would block every scale-down until the query is fixed.
            if signal not in IGNORED_IN_WRONG_UNIT or not has_wrong_unit(signal_query, last_value(sample)):
                samples[signal] = sample
    rate = samples.get(Signal.RATE)
    if isinstance(rate, Fresh):
        for signal in _idle_signals(metrics, name, rate.value) & samples.keys():
            samples[signal] = IDLE
    return samples


def has_wrong_unit(signal_query: SignalQuery, value: float | None) -> bool:
    """Return whether a policy's own query for a ratio has returned a finite value that is far too high for one."""
    signal = signal_query.measurement
    if value is None or signal_query.preset is not None or not isinstance(signal, Signal):
        return False
    return MAX_RATIOS.get(signal, math.inf) < value < math.inf


def _idle_signals(metrics: PolicyMetrics, name: str, rate: float) -> set[Signal]:
    """Return an instance's signals that are NaN because they have no observation in the window.

    A busy server has those too: it may finish a long answer without starting another, and then has no TTFT.
    """
    idle = {signal for signal in _IDLE_WITHOUT_REQUESTS if math.isnan(metrics.values.get(signal, {}).get(name, 0.0))}
    if rate > 0.0:
        idle.discard(Signal.ERRORS)
        if Signal.LATENCY_QUANTILE not in idle:  # nothing shows that the histogram is empty, so its sum is corrupt
            idle.discard(Signal.LATENCY)
    return idle


def _may_be_unused(signal_query: SignalQuery, metrics: PolicyMetrics, name: str) -> bool:
    """Return whether a missing request rate can be read as zero.

    Some counters have no series before the first request. But a busy server has no rate either while the window holds
    only one sample, as after an outage of Prometheus. The counter itself tells them apart, or else the peers' rates.
    """
    if signal_query.measurement is not Signal.RATE or signal_query.preset is None or metrics.missing:
        return False
    if (counters := metrics.values.get(Signal.ARRIVED)) is not None:
        return not counters.get(name)
    return signal_query.policy.spec.sleeps or bool(metrics.values.get(Signal.RATE))


def selector_text(policy: LoadPolicy) -> str:
    """Format the policy's selector as `{label="value", ...}` for messages."""
    return "{" + ", ".join(f'{label}="{value}"' for label, value in policy.spec.instances.selector.items()) + "}"


def missing_metrics_message(policy: LoadPolicy, metrics: PolicyMetrics) -> str:
    """Build the message that names the preset's required metrics without series, and the likely cause."""
    hint = f"is the preset {policy.spec.signals.preset} right? Or has the server had no request yet?"
    if (older := f"{policy.spec.signals.preset}-legacy") in preset_names():
        hint += f" For an older release there is the preset {older}."
    if any(name.endswith("_count") for name in metrics.missing):
        hint += " There is no native histogram either"
    reason = metrics.cause or metrics.selector_hint or hint
    return f"{', '.join(metrics.missing)} has no series for {selector_text(policy)}: {reason}"


def _group_by_policy(result: QueryResult[SeriesLabels]) -> Mapping[_PolicyLabels, _PolicySeries]:
    """Group a query result by policy labels, keeping the maximum value for each instance."""
    columns = defaultdict[_PolicyLabels, _PolicySeries](_PolicySeries)
    last = None
    column = _PolicySeries()
    for row, value in zip(result.labels, result.numbers, strict=True):
        policy_labels, name, other_labels = row
        if policy_labels is not last:  # a policy's series are usually adjacent
            last = policy_labels
            column = columns[policy_labels]
        values = column.values
        if name in values:
            column.several[name] = column.several.get(name, 1) + 1
            values[name] = max(values[name], value, key=_finite_first_key)
        else:
            values[name] = value
        if other_labels and name:
            column.labelled.append((row, value))
    for column in columns.values():
        column.values.pop("", None)
    return columns


def _finite_first_key(value: float) -> tuple[bool, bool, float]:
    """Return a sort key under which `max` prefers finite numbers to infinity, and infinity to NaN."""
    return math.isfinite(value), not math.isnan(value), value


def _merge_max(known: Mapping[str, float], new: Mapping[str, float]) -> dict[str, float]:
    """Return, for each instance in `new`, the larger of its new and known values, preferring finite ones."""
    return {name: max(value, known.get(name, math.nan), key=_finite_first_key) for name, value in new.items()}


def _filter_by_selector(policy: LoadPolicy, result: QueryResult[SeriesLabels]) -> QueryResult[SeriesLabels]:
    """Keep the series that do not contradict the policy's selector. A series may lack some of its labels."""
    selector = policy.spec.instances.selector.items()
    fits = [all(row.other_labels.get(name, value) == value for name, value in selector) for row in result.labels]
    return QueryResult(tuple(compress(result.labels, fits)), tuple(compress(result.numbers, fits)))


def _keep_labels(signal_query: SignalQuery, column: _PolicySeries, metrics: PolicyMetrics) -> None:
    """Store each instance's extra labels in `metrics`; if its series disagree, the newest one wins."""
    newest = metrics.values[signal_query.measurement]
    ages = signal_query.measurement is ScrapeInfo.NEWEST
    for (_, name, other_labels), value in column.labelled:
        labels = metrics.labels.get(name)
        if labels is None:
            metrics.labels[name] = other_labels
        elif labels != other_labels and (not ages or value >= newest[name]):
            metrics.labels[name] = {**labels, **other_labels}
    if ages and column.several:
        _choose_addresses(signal_query, column.labelled, metrics)


def _choose_addresses(
    signal_query: SignalQuery, labelled: list[tuple[SeriesLabels, float]], metrics: PolicyMetrics
) -> None:
    """Pick the lowest address of each instance that is scraped at several, so that routing stays stable."""
    parts = [name for name in template_labels(signal_query.policy.spec.instances.endpoint) if name != "pod_ip"]
    newest = metrics.values[ScrapeInfo.NEWEST]
    addresses = defaultdict[str, dict[str, Labels]](dict)
    rules = signal_query.policy.spec.instances
    for (_, name, other_labels), value in labelled if parts else ():
        if value >= newest[name] - (metrics.scrape_seconds or DEFAULT_SCRAPE_INTERVAL_SECONDS):
            labels = {**rules.selector, rules.key: name, **other_labels}
            addresses[name][" ".join(labels.get(part, "") for part in parts)] = other_labels
    for name, places in addresses.items():
        if len(places) > 1:
            metrics.labels[name] = {**metrics.labels[name], **places[min(places)]}
            metrics.addresses[name] = tuple(sorted(places))


def _classify_signal(signal_query: SignalQuery, metrics: PolicyMetrics, name: str, at: float) -> Sample:
    """Classify one signal of one instance as a fresh, stale, absent or invalid sample."""
    policy = signal_query.policy
    newest = metrics.newest(name)
    if signal_query.measurement in metrics.failed:
        return Absent(metrics.failed[signal_query.measurement])
    value = metrics.values.get(signal_query.measurement, {}).get(name)
    # Signals from other metrics stay valid, but a sum with a missing term could wrongly read zero.
    lacks = [
        metric for metric in metrics.missing if value is None or metric.removesuffix("_count") in signal_query.template
    ]
    if signal_query.preset is not None and lacks:
        cause = metrics.cause or metrics.selector_hint  # generic hints are reported once, not per signal
        return Absent(
            missing_metrics_message(policy, metrics) if cause else f"{', '.join(metrics.missing)} has no series"
        )
    if value is None and newest is not None and _may_be_unused(signal_query, metrics, name):
        return _sample_with_age(policy, metrics, newest, 0.0, at)
    if value is None:
        return Absent(_absence_reason(signal_query, metrics, name))
    if name in metrics.several.get(signal_query.measurement, ()):
        count = metrics.several[signal_query.measurement][name]
        key = policy.spec.instances.key
        return Invalid(f"{count} series for one instance; the query must group by {key}")
    return _sample_with_age(policy, metrics, newest, value, at)


def _absence_reason(signal_query: SignalQuery, metrics: PolicyMetrics, name: str) -> str:
    """Explain why an instance has no value for a signal."""
    if metrics.up().get(name) == 0.0:
        return "its target is down, `up` is 0"
    if reason := metrics.cause or metrics.selector_hint:
        return f"no series for {selector_text(signal_query.policy)}: {reason}"
    # Metrics from other exporters, such as the kubelet, are covered by the preset's notes.
    metric = (
        first_metric_name(signal_query.template)
        if signal_query.preset is not None and "$selector" in signal_query.template
        else ""
    )
    return f"no series of {metric}" if metric else "no series answered"


def _sample_with_age(
    policy: LoadPolicy, metrics: PolicyMetrics, newest: float | None, value: float, at: float
) -> Sample:
    """Wrap a value in a sample that is fresh or stale according to the time of the instance's newest scrape."""
    fresh_for = policy.spec.signals.freshFor
    if newest is not None:
        return classify_sample(value, at - newest, fresh_for_seconds=fresh_for)
    if metrics.age_unknown:
        return classify_sample(value, 0.0, fresh_for_seconds=fresh_for)
    # A rate outlives its target, so assume the worst for a value without a timestamp.
    oldest = max(LOOKBACK_SECONDS, 2 * policy.spec.signals.window, fresh_for + 1)
    return classify_sample(value, oldest, fresh_for_seconds=fresh_for)


def has_requests(signal_queries: Collection[SignalQuery], metrics: PolicyMetrics) -> bool:
    """Return whether any instance has a rate-based signal or, if the policy defines none, any series at all."""
    rates = [
        signal_query.measurement
        for signal_query in signal_queries
        if isinstance(signal_query.measurement, Signal) and "$window" in signal_query.template
    ]
    return any(metrics.values.get(what) for what in rates) if rates else bool(metrics.names())


def lacks_age(metrics: PolicyMetrics) -> bool:
    """Return whether any instance has values but no sample timestamp."""
    newest = metrics.values.get(ScrapeInfo.NEWEST, {})
    return not all(math.isfinite(newest.get(name, math.nan)) for name in metrics.names())


def has_no_up(signal_queries: Collection[SignalQuery], metrics: PolicyMetrics) -> bool:
    """Return whether a policy without a preset has values but no `up` series to date them."""
    plain = any(
        signal_query.measurement is ScrapeInfo.NEWEST and signal_query.template == UP_AGE
        for signal_query in signal_queries
    )
    return (
        plain
        and not metrics.values.get(ScrapeInfo.NEWEST)
        and ScrapeInfo.NEWEST not in metrics.failed
        and bool(metrics.names())
    )
