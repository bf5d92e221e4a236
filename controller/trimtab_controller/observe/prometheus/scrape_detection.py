"""Detection of how Prometheus scrapes a service, and rewriting of preset queries to match."""

import math
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from functools import lru_cache
from itertools import chain
from statistics import median_low
from typing import NamedTuple

from trimtab_common.errors import DependencyError
from trimtab_common.policy.presets import Preset, load_preset
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.observe.prometheus.pod_cgroups import reads_kubelet, with_fallback
from trimtab_controller.observe.prometheus.promql import (
    ScrapeInfo,
    SignalQuery,
    batch_queries,
    duration,
    matchers,
    split_by_url_length,
)
from trimtab_controller.observe.prometheus.query_runner import QueryRunner
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics, distribute_series, found_metrics
from trimtab_controller.observe.prometheus.spelling import (
    Spelling,
    in_spellings,
    marker_metric,
    respell,
    spellings_of,
    where_marker_exists,
)

DETECTION_TTL_SECONDS = 300.0
"""How long a detection result is reused. Shorter notices changes sooner but costs more queries."""
DETECTION_RETRY_SECONDS = 60.0
"""The delay before retrying a detection that found nothing, as happens with a new service."""
STEPS_PER_WINDOW = 12
"""The resolution of the measured scrape interval. A shorter interval reads as one step, which hides as much of a
store's lag. More steps read more samples."""
TARGET_LABELS = ("container", "instance", "job", "node", "prometheus", "prometheus_replica", "service")
"""Labels that always come from the scrape target or from Prometheus, never from the server."""
DEFAULT_TARGET_LABELS = (*TARGET_LABELS, "endpoint")
"""The target labels assumed without `up` series. Otherwise `endpoint` may be the server's own, as in BentoML."""
LABELS_MAX_CHARS = 500
"""Length limit of the label list in a deduplicating query, which keeps its URL short enough for proxies."""
POD_NAME_LABELS = ("exported_pod", "kubernetes_pod_name", "pod", "pod_name")
_PUSHED = "pushed"
_AGGREGATION_START = re.compile(r"\b(?:sum|avg) by \(\$by[^)]*\) \(")
_TOKEN = re.compile(r'"(?:\\.|[^"\\])*"|.', re.DOTALL)


class ScrapeProfile(NamedTuple):
    """How a policy's instances are scraped.

    Args:
        scrape_seconds: seconds between two scrapes; None when that is not known.
        labels: those that Prometheus gives to its targets.
        native: whether the server's histograms are stored as native ones.
        spellings: how the preset's metric names are stored; empty if unknown, in which case the original is read.
        pod_cgroups: whether some kubelet measures only whole pods.
        pod_prefixes: the prefixes of the service's pod names; empty if any pod of the namespace may be one of them.
        is_pushed: whether each process pushes its own series; None if that is not known.
    """

    scrape_seconds: float | None = None
    labels: tuple[str, ...] = DEFAULT_TARGET_LABELS
    native: bool = False
    spellings: tuple[Spelling, ...] = ()
    pod_cgroups: bool = False
    is_pushed: bool | None = None
    pod_prefixes: tuple[str, ...] = ()

    @property
    def duplicate_labels(self) -> tuple[str, ...]:
        """The labels in which copies of one series may differ. A pushed `instance` names one process of a pod."""
        return tuple(label for label in self.labels if label != "instance" or not self.is_pushed)


def detect_scraping(runner: QueryRunner, policies: Iterable[LoadPolicy]) -> dict[str, ScrapeProfile]:
    """Detect each policy's scrape interval, target labels and metric name spellings, falling back to defaults."""
    by_label_names: dict[tuple[str, ...], list[LoadPolicy]] = {}
    for policy in policies:
        by_label_names.setdefault(tuple(sorted(policy.spec.instances.selector)), []).append(policy)
    by_policy: dict[str, ScrapeProfile] = {}
    for group in chain.from_iterable(split_by_url_length(group, _up_selector) for group in by_label_names.values()):
        labels = _target_labels(runner, group)
        by_policy |= {key: scraping._replace(labels=labels) for key, scraping in _measure(runner, group).items()}
    return by_policy


def adapt_to_scraping(signal_queries: Iterable[SignalQuery], scraping: ScrapeProfile) -> tuple[SignalQuery, ...]:
    """Rewrite preset queries for duplicate scrapes, native histograms, renamed metrics and pod-level cgroups.

    User-written queries are left unchanged.
    """
    changed = []
    for signal_query in signal_queries:
        template = signal_query.template
        if signal_query.preset is not None and "$selector" in template:
            if isinstance(signal_query.measurement, Signal):
                labels = duplicate_scrape_labels(signal_query.policy, scraping.duplicate_labels)
                template = deduplicate_scrapes(template, labels)
            if scraping.native:
                template = use_native_histograms(template, preset_histograms(signal_query.preset))
            template = in_spellings(template, signal_query.preset, scraping.spellings)
        elif signal_query.preset is not None and signal_query.reads_namespace:
            if scraping.pod_cgroups and reads_kubelet(signal_query):
                template = with_fallback(signal_query)
            changed.append(replace(signal_query, template=template, pod_prefixes=scraping.pod_prefixes))
            continue
        changed.append(
            replace(signal_query, template=template) if template is not signal_query.template else signal_query
        )
    return tuple(changed)


def duplicate_scrape_labels(policy: LoadPolicy, labels: Collection[str]) -> tuple[str, ...]:
    """Return the target labels in which two scrapes of the same process may differ."""
    instances = policy.spec.instances
    kept = {instances.key, *instances.selector, "namespace", "cluster", *POD_NAME_LABELS, "__name__"}
    if not any(name in POD_NAME_LABELS for name in (instances.key, *labels)):
        kept.add("instance")  # nothing else tells the processes apart
    differ = []
    chars = 0
    # A query with the labels of a hundred annotations would be too long for the proxies on its way.
    for name in sorted(set(labels) - kept, key=lambda name: (name not in DEFAULT_TARGET_LABELS, name)):
        chars += len(name) + 2
        if chars <= LABELS_MAX_CHARS:
            differ.append(name)
    return tuple(sorted(differ))


@lru_cache(maxsize=4096)
def deduplicate_scrapes(template: str, labels: tuple[str, ...]) -> str:
    """Wrap the operand of each `sum` or `avg` in `max without (labels)`, so that duplicate scrapes count once."""
    if not labels:
        return template
    starts = {found.end() for found in _AGGREGATION_START.finditer(template)}
    text: list[str] = []
    wrapped: list[int] = []
    depth = 0
    for token in _TOKEN.finditer(template):
        part = token.group()
        if part == ")" and wrapped and wrapped[-1] == depth:
            text.append(")")
            wrapped.pop()
        depth += (part == "(") - (part == ")")
        text.append(part)
        if token.end() in starts:
            text.append(f"max without ({', '.join(labels)}) (")
            wrapped.append(depth)
    return "".join(text)


@lru_cache(maxsize=4096)
def use_native_histograms(template: str, histograms: frozenset[str]) -> str:
    """Rewrite a query's `_bucket`, `_sum` and `_count` series into their native histogram equivalents."""
    for name in histograms:
        escaped = re.escape(name)
        # `max` does not work on native histograms. `sum` is safe, since duplicates do not change quantiles.
        template = re.sub(rf"max (without \([^)]*\) \(rate\({escaped})_bucket\b", r"sum \1", template)
        template = re.sub(rf"\b{escaped}_bucket\b", name, template)
        sums = rf"\brate\({escaped}_(sum|count)(\{{[^}}]*\}}\[[$\w]+\])\)"
        template = re.sub(sums, rf"histogram_\1(rate({name}\2))", template)
        totals = rf"(?<!timestamp\()(?<![\w:]){escaped}_(sum|count)(\{{[^}}]*\}})(?!\[)"
        template = re.sub(totals, rf"histogram_\1({name}\2)", template)
        template = re.sub(rf"\b{escaped}_(sum|count)\b", name, template)
    return template


@lru_cache(maxsize=64)
def preset_histograms(preset: str) -> frozenset[str]:
    """Return the base names of the histograms and summaries that a preset queries."""
    text = "\n".join(load_preset(preset).queries.values())
    return frozenset(re.findall(r"([a-zA-Z_:][\w:]*)_(?:bucket|sum)\b", text))


def _up_selector(group: Iterable[LoadPolicy]) -> str:
    """Build the `up{...}` selector that covers all the policies' scrape targets."""
    return f"up{{{matchers(policy.spec.instances.selector for policy in group)}}}"


def _target_labels(runner: QueryRunner, group: list[LoadPolicy]) -> tuple[str, ...]:
    """Query the label names of the policies' scrape targets; return the defaults if that fails or finds none."""
    try:
        labels = runner.labels(_up_selector(group))
    except DependencyError:
        return DEFAULT_TARGET_LABELS
    return (*labels, *TARGET_LABELS) if labels else DEFAULT_TARGET_LABELS


def _measure(runner: QueryRunner, group: list[LoadPolicy]) -> Mapping[str, ScrapeProfile]:
    """Return the scrape interval and the spellings of metric names in use, by policy key."""
    results = {policy.key: PolicyMetrics() for policy in group}
    tags: dict[str, set[str]] = {}
    for batch in batch_queries(_scrape_interval_query(policy) for policy in group):
        try:
            answer = runner.rows(batch)
        except DependencyError:
            continue
        distribute_series(batch, answer, results)
        tags |= found_metrics(batch, answer)
    measured = {}
    for key, metrics in results.items():
        intervals = [
            seconds for seconds in metrics.values.get(ScrapeInfo.NEWEST, {}).values() if 0 < seconds < math.inf
        ]
        every = round_scrape_interval(median_low(intervals)) if intervals else None
        spellings = tuple(spelling for spelling in Spelling if spelling in tags.get(key, ()))
        is_pushed = _PUSHED in tags[key] if intervals and key in tags else None
        measured[key] = ScrapeProfile(every, spellings=spellings, is_pushed=is_pushed)
    return measured


def round_scrape_interval(seconds: float) -> float:
    """Round a measured scrape interval to a typical configured value, so that similar services share queries."""
    step = 5.0 if seconds >= 7.5 else 1.0
    return max(1.0, step * round(seconds / step))


def _scrape_interval_query(policy: LoadPolicy) -> SignalQuery:
    """Build the query that measures the mean time between an instance's scrapes over ten rate windows."""
    signals = policy.spec.signals
    preset = load_preset(signals.preset) if signals.preset else None
    age = "max by ($by) (timestamp(up{$selector}))" if preset is None else _age_of_each_process(preset)
    past = f"(({age})[{duration(10 * signals.window)}:{duration(signals.window / STEPS_PER_WINDOW)}])"
    template = f"(max_over_time{past} - min_over_time{past}) / changes{past}"
    if signals.preset and len(spellings := spellings_of(signals.preset)) > 1:
        if marker_metric(signals.preset) not in age:
            template = where_marker_exists(template, signals.preset)
        # Tagging each variant finds the spellings in use without a query of its own.
        template = " or ".join(
            f'label_replace({respell(template, signals.preset, spelling)}, "metric", "{spelling}", "", "")'
            for spelling in spellings
        )
    elif preset is not None and preset.may_push:
        is_scraped = "on (job, instance) last_over_time(up{$selector}[10m])"
        template = f'label_replace(({template}) unless {is_scraped}, "metric", "{_PUSHED}", "", "") or ({template})'
    return SignalQuery(policy, ScrapeInfo.NEWEST, template, signals.preset)


def _age_of_each_process(preset: Preset) -> str:
    """Return a preset's query for the newest sample, before it is known whether its histograms are native."""
    # The workers of a pod push at different times, so their newest sample would change too often.
    age = preset.age.replace("($by)", "($by, job, instance)") if preset.may_push else preset.age
    native_age = use_native_histograms(age, preset_histograms(preset.name))
    return age if native_age == age else f"{age} or {native_age}"
