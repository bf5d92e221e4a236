"""Matching of query results to policies, and classification of each value as fresh, stale, absent or invalid."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import compress
from sys import intern
from typing import NamedTuple, TypeGuard, cast

from trimtab_controller.model.sample import (
    LARGEST,
    SMALLEST,
    Absent,
    Fresh,
    Invalid,
    Sample,
    Samples,
    Signal,
    sample_of,
)
from trimtab_controller.observe.prometheus_response import Answer, Labels, LabelSets
from trimtab_controller.observe.promql import (
    LOOKBACK_SECONDS,
    UP_AGE,
    Age,
    Join,
    Question,
    Want,
    What,
    metric_of,
    template_labels,
)
from trimtab_controller.policy.presets import preset_names
from trimtab_controller.policy.schema import LoadPolicy

NAME_MAX_CHARS = 500
"""Length limit of an instance name, which ends up in logs, metrics and rankings. DNS names have up to 253."""
DEFAULT_EVERY = 15.0
"""The scrape interval assumed until it has been measured."""
_IDLE_WITHOUT_REQUESTS = (
    Signal.LATENCY,
    Signal.LATENCY_QUANTILE,
    Signal.TTFT,
    Signal.ITL,
    Signal.ERRORS,
    Signal.ITL_MEAN,
)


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
        near: a description of series that almost match the selector, if any.
        age_unknown: whether there is no `up` series from which to tell the samples' age.
        addresses: the addresses of each instance that is scraped at more than one.
        every: the measured scrape interval in seconds, if known.
        problem: why the results are missing or partial; None if they are complete.
    """

    values: dict[What, Mapping[str, float]] = field(default_factory=dict)
    several: dict[What, Mapping[str, int]] = field(default_factory=dict)
    pods: set[What] = field(default_factory=set)
    labels: dict[str, Mapping[str, str]] = field(default_factory=dict)
    failed: dict[What, str] = field(default_factory=dict)
    missing: tuple[str, ...] = ()
    cause: str = ""
    near: str = ""
    age_unknown: bool = False
    addresses: dict[str, tuple[str, ...]] = field(default_factory=dict)
    every: float | None = None
    problem: str | None = None

    def fail(self, what: What, reason: str) -> None:
        """Record that a measurement's query failed, and mark the policy's results as incomplete."""
        self.problem = self.problem or reason
        self.failed.setdefault(what, reason)

    def names(self) -> set[str]:
        """Return the names of all instances that have service-level series."""
        return set[str]().union(*(named for what, named in self.values.items() if what not in self.pods))

    def newest(self, name: str) -> float | None:
        """Return the Unix time of an instance's newest raw sample, or None if it is unknown."""
        stamp = self.values.get(Age.NEWEST, {}).get(name)
        return stamp if stamp is not None and math.isfinite(stamp) else None


class Row(NamedTuple):
    """The labels of one series, split by purpose.

    Args:
        place: the label values that match the series to its policy.
        name: the instance name; empty if the series has no valid one.
        more: the remaining labels.
    """

    place: tuple[str, ...]
    name: str
    more: Labels


_Place = tuple[str, ...]
_NO_MORE: Labels = {}


@dataclass(slots=True)
class _Column:
    """The part of a query result that belongs to one selector.

    Args:
        values: the value by instance; the maximum if there are several series.
        several: the series count of instances that have more than one.
        labelled: the series that carry additional labels.
    """

    values: dict[str, float] = field(default_factory=dict)
    several: dict[str, int] = field(default_factory=dict)
    labelled: list[tuple[Row, float]] = field(default_factory=list)


def rows(question: Question) -> LabelSets[Row]:
    """Create a cache that splits a batched query's label sets into policy labels, instance name and the rest."""
    found_by, key, places = question.labels, question.key, dict[_Place, _Place]()
    # An answer to a policy's own query must fit by all of its labels.
    used = () if question.join is Join.ASKED else (*found_by, key)

    def row(labels: Labels) -> Row:
        """Split one series' labels into the values that identify its policy, its instance name, and the rest."""
        place, name = tuple(labels.get(label, "") for label in found_by), labels.get(key, "")
        if len(name) > NAME_MAX_CHARS or not name.isprintable():
            name = ""
        more = {label: value for label, value in labels.items() if label not in used}
        # Share equal strings and tuples to save memory.
        return Row(places.setdefault(place, place), intern(name), more or _NO_MORE)

    return LabelSets(row)


def alike(question: Question) -> tuple[object, ...]:
    """Return a key that is equal for batched queries that can share a label cache."""
    return question.join, question.key, question.labels


def attribute(question: Question, answer: Answer[Row], into: Mapping[str, PolicyMetrics]) -> None:
    """Store each series of a batched query's result in the metrics of the policies whose selector it matches."""
    columns = {} if question.join is Join.ASKED else _columns(answer)
    nothing = _Column()
    for want, place in zip(question.wants, question.places, strict=True):
        metrics = into[want.policy.key]
        try:
            if question.join is Join.ASKED:
                columns = _columns(_fitting(want.policy, answer))
            column = columns.get(place, nothing)
            known = metrics.values.get(want.what)
            # Policies in a namespace share one mapping: a copy for each would need pods x policies entries.
            metrics.values[want.what] = {**known, **_greatest(known, column.values)} if known else column.values
            if column.several and isinstance(want.what, Signal):
                metrics.several[want.what] = column.several
            if question.join is Join.PODS:
                metrics.pods.add(want.what)
            elif column.labelled:
                _keep_labels(want, column, metrics)
        except Exception as error:  # noqa: BLE001 - malformed series must not affect other policies
            metrics.fail(want.what, f"the series cannot be read ({type(error).__name__})")
        if answer.warnings and metrics.problem is None:
            metrics.problem = f"partial answer: {'; '.join(answer.warnings)}"


def found_metrics(question: Question, answer: Answer[Row]) -> dict[str, set[str]]:
    """Return, by policy key, the values of the `metric` label in the result of a metric-existence query."""
    metrics = defaultdict[_Place, set[str]](set)
    for row in answer.labels:
        metrics[row.place].add(row.more.get("metric", ""))
    return {want.policy.key: metrics[place] for want, place in zip(question.wants, question.places, strict=True)}


def samples_of(
    wants: Collection[Want], metrics: PolicyMetrics, names: Collection[str], at: float
) -> Mapping[str, Mapping[Signal, Sample]]:
    """Classify each instance's signal values as fresh, stale, absent or invalid; return them by instance name."""
    signal_wants = [want for want in wants if isinstance(want.what, Signal)]
    signals = tuple(want.what for want in signal_wants if isinstance(want.what, Signal))
    if not signals or metrics.failed or metrics.missing or metrics.several:
        return {name: _judged(signal_wants, metrics, name, at) for name in names}
    # Fast path: nearly all values are valid, and a large fleet has very many, so check whole columns at once.
    fresh_for, samples = signal_wants[0].policy.spec.signals.freshFor, dict[str, Mapping[Signal, Sample]]()
    columns = [[*map(metrics.values.get(signal, {}).get, names)] for signal in signals]
    good = all(map(_in_range, columns))
    for name, numbers in zip(names, zip(*columns, strict=True), strict=True):
        newest = metrics.newest(name)
        if newest is not None and (good or _in_range(numbers)):
            age = at - newest if at > newest else 0.0
            samples[name] = Samples(signals, numbers, age, fresh=age <= fresh_for)
        else:
            samples[name] = _judged(signal_wants, metrics, name, at)
    return samples


def _in_range(values: Sequence[float | None]) -> TypeGuard[Sequence[float]]:
    """Return whether all values are present, finite, and either zero or within the plausible range."""
    if None in values:
        return False
    known = cast("Sequence[float]", values)
    least, most = min(filter(None, known), default=SMALLEST), max(known, default=0.0)
    return math.isfinite(sum(known)) and least >= SMALLEST and most <= LARGEST


def _judged(asked: Iterable[Want], metrics: PolicyMetrics, name: str, at: float) -> Mapping[Signal, Sample]:
    """Classify all signals of one instance. At zero request rate, NaN latencies and error ratios count as idle."""
    samples = {want.what: _judge(want, metrics, name, at) for want in asked if isinstance(want.what, Signal)}
    rate = samples.get(Signal.RATE)
    if isinstance(rate, Fresh) and rate.value == 0.0:
        for signal in _IDLE_WITHOUT_REQUESTS:
            if signal in samples and math.isnan(metrics.values.get(signal, {}).get(name, 0.0)):
                samples[signal] = Absent("idle: no requests in the window")
    return samples


def _may_be_unused(want: Want, metrics: PolicyMetrics) -> bool:
    """Return whether a missing request rate can be read as zero, for a service that can scale to zero.

    Some counters have no series before the first request. The preset's required metrics must exist.
    """
    return want.what is Signal.RATE and want.preset is not None and not metrics.missing and want.policy.spec.sleeps


def selector_text(policy: LoadPolicy) -> str:
    """Format the policy's selector as `{label="value", ...}` for messages."""
    return "{" + ", ".join(f'{label}="{value}"' for label, value in policy.spec.instances.selector.items()) + "}"


def missing_text(policy: LoadPolicy, metrics: PolicyMetrics) -> str:
    """Build the message that names the preset's required metrics without series, and the likely cause."""
    unsure = f"is the preset {policy.spec.signals.preset} right? Or had the server no request yet?"
    if (older := f"{policy.spec.signals.preset}-legacy") in preset_names():
        unsure += f" For an older release there is the preset {older}."
    if any(name.endswith("_count") for name in metrics.missing):
        unsure += " There is no native histogram either"
    why = metrics.cause or metrics.near or unsure
    return f"{', '.join(metrics.missing)} has no series for {selector_text(policy)}: {why}"


def _columns(answer: Answer[Row]) -> Mapping[_Place, _Column]:
    """Group a query result by policy labels, keeping the maximum value for each instance."""
    columns = defaultdict[_Place, _Column](_Column)
    last, column = None, _Column()
    for row, value in zip(answer.labels, answer.numbers, strict=True):
        place, name, more = row
        if place is not last:  # a policy's series are usually adjacent
            last, column = place, columns[place]
        values = column.values
        if name in values:
            column.several[name] = column.several.get(name, 1) + 1
            values[name] = max(values[name], value, key=_sound)
        else:
            values[name] = value
        if more and name:
            column.labelled.append((row, value))
    for column in columns.values():
        column.values.pop("", None)
    return columns


def _sound(value: float) -> tuple[bool, bool, float]:
    """Return a sort key under which `max` prefers finite numbers to infinity, and infinity to NaN."""
    return math.isfinite(value), not math.isnan(value), value


def _greatest(known: Mapping[str, float], new: Mapping[str, float]) -> dict[str, float]:
    """Return, for each instance in `new`, the larger of its new and known values, preferring finite ones."""
    return {name: max(value, known.get(name, math.nan), key=_sound) for name, value in new.items()}


def _fitting(policy: LoadPolicy, answer: Answer[Row]) -> Answer[Row]:
    """Keep the series that do not contradict the policy's selector. A series may lack some of its labels."""
    selector = policy.spec.instances.selector.items()
    fits = [all(row.more.get(name, value) == value for name, value in selector) for row in answer.labels]
    return Answer(tuple(compress(answer.labels, fits)), tuple(compress(answer.numbers, fits)))


def _keep_labels(want: Want, column: _Column, metrics: PolicyMetrics) -> None:
    """Store each instance's extra labels in `metrics`; if its series disagree, the newest one wins."""
    newest, ages = metrics.values[want.what], want.what is Age.NEWEST
    for (_, name, more), value in column.labelled:
        labels = metrics.labels.get(name)
        if labels is None:
            metrics.labels[name] = more
        elif labels != more and (not ages or value >= newest[name]):
            metrics.labels[name] = {**labels, **more}
    if ages and column.several:
        _choose_addresses(want, column.labelled, metrics)


def _choose_addresses(want: Want, labelled: list[tuple[Row, float]], metrics: PolicyMetrics) -> None:
    """Pick the lowest address of each instance that is scraped at several, so that routing stays stable."""
    parts = [name for name in template_labels(want.policy.spec.instances.endpoint) if name != "pod_ip"]
    newest, addresses = metrics.values[Age.NEWEST], defaultdict[str, dict[str, Labels]](dict)
    rules = want.policy.spec.instances
    for (_, name, more), value in labelled if parts else ():
        if value >= newest[name] - (metrics.every or DEFAULT_EVERY):
            labels = {**rules.selector, rules.key: name, **more}
            addresses[name][" ".join(labels.get(part, "") for part in parts)] = more
    for name, places in addresses.items():
        if len(places) > 1:
            metrics.labels[name] = {**metrics.labels[name], **places[min(places)]}
            metrics.addresses[name] = tuple(sorted(places))


def _judge(want: Want, metrics: PolicyMetrics, name: str, at: float) -> Sample:
    """Classify one signal of one instance as a fresh, stale, absent or invalid sample."""
    policy, newest = want.policy, metrics.newest(name)
    if want.what in metrics.failed:
        return Absent(metrics.failed[want.what])
    value = metrics.values.get(want.what, {}).get(name)
    # Signals from other metrics stay valid, but a sum with a missing term could wrongly read zero.
    lacks = [metric for metric in metrics.missing if value is None or metric.removesuffix("_count") in want.template]
    if want.preset is not None and lacks:
        cause = metrics.cause or metrics.near  # what else may be wrong is said once, not of each signal
        return Absent(missing_text(policy, metrics) if cause else f"{', '.join(metrics.missing)} has no series")
    if value is None and newest is not None and _may_be_unused(want, metrics):
        return _aged(policy, metrics, newest, 0.0, at)
    if value is None:
        return Absent(_why_none(want, metrics, name))
    if name in metrics.several.get(want.what, ()):
        count, key = metrics.several[want.what][name], policy.spec.instances.key
        return Invalid(f"{count} series for one instance; the query must group by {key}")
    return _aged(policy, metrics, newest, value, at)


def _why_none(want: Want, metrics: PolicyMetrics, name: str) -> str:
    """Explain why an instance has no value for a signal."""
    if metrics.values.get(Age.TARGET, {}).get(name) == 0.0:
        return "its target is down, `up` is 0"
    if why := metrics.cause or metrics.near:
        return f"no series for {selector_text(want.policy)}: {why}"
    # What a preset reads of other programs, as of the kubelet, is said in its notes.
    metric = metric_of(want.template) if want.preset is not None and "$selector" in want.template else ""
    return f"no series of {metric}" if metric else "no series answered"


def _aged(policy: LoadPolicy, metrics: PolicyMetrics, newest: float | None, value: float, at: float) -> Sample:
    """Wrap a value in a sample that is fresh or stale according to the time of the instance's newest scrape."""
    fresh_for = policy.spec.signals.freshFor
    if newest is not None:
        return sample_of(value, at - newest, fresh_for_seconds=fresh_for)
    if metrics.age_unknown:
        return sample_of(value, 0.0, fresh_for_seconds=fresh_for)
    # A rate outlives its target, so a value whose age nothing tells is as old as an answer can be.
    oldest = max(LOOKBACK_SECONDS, 2 * policy.spec.signals.window, fresh_for + 1)
    return sample_of(value, oldest, fresh_for_seconds=fresh_for)


def has_requests(wants: Collection[Want], metrics: PolicyMetrics) -> bool:
    """Return whether any instance has a rate-based signal or, if the policy defines none, any series at all."""
    rates = [want.what for want in wants if isinstance(want.what, Signal) and "$window" in want.template]
    return any(metrics.values.get(what) for what in rates) if rates else bool(metrics.names())


def lacks_age(metrics: PolicyMetrics) -> bool:
    """Return whether any instance has values but no sample timestamp."""
    newest = metrics.values.get(Age.NEWEST, {})
    return not all(math.isfinite(newest.get(name, math.nan)) for name in metrics.names())


def has_no_up(wants: Collection[Want], metrics: PolicyMetrics) -> bool:
    """Return whether a policy without a preset has values but no `up` series to date them."""
    plain = any(want.what is Age.NEWEST and want.template == UP_AGE for want in wants)
    return plain and not metrics.values.get(Age.NEWEST) and Age.NEWEST not in metrics.failed and bool(metrics.names())
