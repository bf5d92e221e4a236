"""Answers handed back to the policies that share them, and each number judged. Pure."""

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
"""Of an instance: a DNS name has 253, and names stand in logs, metrics and rankings."""
DEFAULT_EVERY = 15.0
"""Seconds between two scrapes where that is not known."""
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
    """What Prometheus said of one policy, before it is judged.

    Args:
        values: for each signal or age, the value by instance name; of several series the greatest.
        several: for each signal, the instances that have more than one series, and how many.
        pods: which of the values come from series that know only pods: such a pod need not be an instance.
        labels: by instance name, labels for the endpoint's template, but for those of the selector.
        failed: why a query of this policy has no answer, by what was asked.
        missing: required metrics of the preset that have no series.
        cause: what is wrong with the targets or the window, in words; empty when nothing is.
        near: which series the selector just misses, in words; empty when that is not known.
        age_unknown: no `up` series either: nothing tells how old the samples are.
        addresses: by instance, those at which it is scraped, where there are several.
        every: seconds between two scrapes, as seen; None when that is not known.
        problem: why the answer is missing or partial; None when it is whole.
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
        """What was asked has no answer, for this policy."""
        self.problem = self.problem or reason
        self.failed.setdefault(what, reason)

    def names(self) -> set[str]:
        """The instances that Prometheus knows."""
        return set[str]().union(*(named for what, named in self.values.items() if what not in self.pods))

    def newest(self, name: str) -> float | None:
        """When the newest raw sample of an instance was taken, seconds since the epoch."""
        stamp = self.values.get(Age.NEWEST, {}).get(name)
        return stamp if stamp is not None and math.isfinite(stamp) else None


class Row(NamedTuple):
    """What the labels of one series say.

    Args:
        place: the values by which it finds its policy.
        name: of the instance; empty where it names none.
        more: the other labels.
    """

    place: tuple[str, ...]
    name: str
    more: Labels


_Place = tuple[str, ...]
_NO_MORE: Labels = {}


@dataclass(slots=True)
class _Column:
    """One place's part of an answer.

    Args:
        values: by instance; of several the greatest.
        several: how many they were.
        labelled: the series with more labels.
    """

    values: dict[str, float] = field(default_factory=dict)
    several: dict[str, int] = field(default_factory=dict)
    labelled: list[tuple[Row, float]] = field(default_factory=list)


def rows(question: Question) -> LabelSets[Row]:
    """Reads the label sets of this question's answers, and of those that find their policies alike."""
    found_by, key, places = question.labels, question.key, dict[_Place, _Place]()
    # An answer to a policy's own query must fit by all of its labels.
    used = () if question.join is Join.ASKED else (*found_by, key)

    def row(labels: Labels) -> Row:
        place, name = tuple(labels.get(label, "") for label in found_by), labels.get(key, "")
        if len(name) > NAME_MAX_CHARS or not name.isprintable():
            name = ""
        more = {label: value for label, value in labels.items() if label not in used}
        # One text and one tuple for all that say the same.
        return Row(places.setdefault(place, place), intern(name), more or _NO_MORE)

    return LabelSets(row)


def alike(question: Question) -> tuple[object, ...]:
    """What questions have in common whose label sets are read alike."""
    return question.join, question.key, question.labels


def attribute(question: Question, answer: Answer[Row], into: Mapping[str, PolicyMetrics]) -> None:
    """Hand each series to the policies whose labels it carries, by exact match."""
    columns = {} if question.join is Join.ASKED else _columns(answer)
    nothing = _Column()
    for want, place in zip(question.wants, question.places, strict=True):
        metrics = into[want.policy.key]
        try:
            if question.join is Join.ASKED:
                columns = _columns(_fitting(want.policy, answer))
            column = columns.get(place, nothing)
            known = metrics.values.get(want.what)
            # The pods of a namespace are its policies' in common: a copy for each would be as many as pods times policies.
            metrics.values[want.what] = {**known, **_greatest(known, column.values)} if known else column.values
            if column.several and isinstance(want.what, Signal):
                metrics.several[want.what] = column.several
            if question.join is Join.PODS:
                metrics.pods.add(want.what)
            elif column.labelled:
                _keep_labels(want, column, metrics)
        except Exception as error:  # noqa: BLE001 - whatever is wrong with these series, it is this policy's alone
            metrics.fail(want.what, f"the series cannot be read ({type(error).__name__})")
        if answer.warnings and metrics.problem is None:
            metrics.problem = f"partial answer: {'; '.join(answer.warnings)}"


def found_metrics(question: Question, answer: Answer[Row]) -> dict[str, set[str]]:
    """Of a question about required metrics: by policy, which of them have series."""
    metrics = defaultdict[_Place, set[str]](set)
    for row in answer.labels:
        metrics[row.place].add(row.more.get("metric", ""))
    return {want.policy.key: metrics[place] for want, place in zip(question.wants, question.places, strict=True)}


def samples_of(
    wants: Collection[Want], metrics: PolicyMetrics, names: Collection[str], at: float
) -> Mapping[str, Mapping[Signal, Sample]]:
    """By instance, each signal that the wants' policy defines, judged."""
    signal_wants = [want for want in wants if isinstance(want.what, Signal)]
    signals = tuple(want.what for want in signal_wants if isinstance(want.what, Signal))
    if not signals or metrics.failed or metrics.missing or metrics.several:
        return {name: _judged(signal_wants, metrics, name, at) for name in names}
    # Nearly all tell everything. A large fleet has hundreds of thousands of values, so they are looked at by column.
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
    """Whether all are good. The sum is NaN or infinite if one of them is."""
    if None in values:
        return False
    known = cast("Sequence[float]", values)
    least, most = min(filter(None, known), default=SMALLEST), max(known, default=0.0)
    return math.isfinite(sum(known)) and least >= SMALLEST and most <= LARGEST


def _judged(asked: Iterable[Want], metrics: PolicyMetrics, name: str, at: float) -> Mapping[Signal, Sample]:
    samples = {want.what: _judge(want, metrics, name, at) for want in asked if isinstance(want.what, Signal)}
    rate = samples.get(Signal.RATE)
    if isinstance(rate, Fresh) and rate.value == 0.0:
        for signal in _IDLE_WITHOUT_REQUESTS:
            if signal in samples and math.isnan(metrics.values.get(signal, {}).get(name, 0.0)):
                samples[signal] = Absent("idle: no requests in the window")
    return samples


def _may_be_unused(want: Want, metrics: PolicyMetrics) -> bool:
    """Whether a server without a request rate has counted none since its start: its preset's counter has no series before the first.

    The metrics that the preset requires are there, so it is not the query that finds nothing. Only for servers that may sleep.
    """
    return want.what is Signal.RATE and want.preset is not None and not metrics.missing and want.policy.spec.sleeps


def selector_text(policy: LoadPolicy) -> str:
    """The selector as a user wrote it, for messages."""
    return "{" + ", ".join(f'{label}="{value}"' for label, value in policy.spec.instances.selector.items()) + "}"


def missing_text(policy: LoadPolicy, metrics: PolicyMetrics) -> str:
    """What to say of a preset that does not fit."""
    unsure = f"is the preset {policy.spec.signals.preset} right? Or had the server no request yet?"
    if (older := f"{policy.spec.signals.preset}-legacy") in preset_names():
        unsure += f" For an older release there is the preset {older}."
    if any(name.endswith("_count") for name in metrics.missing):
        unsure += " There is no native histogram either"
    why = metrics.cause or metrics.near or unsure
    return f"{', '.join(metrics.missing)} has no series for {selector_text(policy)}: {why}"


def _columns(answer: Answer[Row]) -> Mapping[_Place, _Column]:
    """By place."""
    columns = defaultdict[_Place, _Column](_Column)
    last, column = None, _Column()
    for row, value in zip(answer.labels, answer.numbers, strict=True):
        place, name, more = row
        if place is not last:  # a place's series stand together, as a rule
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
    """For `max`: NaN is the least, then infinity, then the numbers."""
    return math.isfinite(value), not math.isnan(value), value


def _greatest(known: Mapping[str, float], new: Mapping[str, float]) -> dict[str, float]:
    return {name: max(value, known.get(name, math.nan), key=_sound) for name, value in new.items()}


def _fitting(policy: LoadPolicy, answer: Answer[Row]) -> Answer[Row]:
    """The series of the policy, by the labels that they have. A query without `$by` may return fewer labels than the selector has."""
    selector = policy.spec.instances.selector.items()
    fits = [all(row.more.get(name, value) == value for name, value in selector) for row in answer.labels]
    return Answer(tuple(compress(answer.labels, fits)), tuple(compress(answer.numbers, fits)))


def _keep_labels(want: Want, column: _Column, metrics: PolicyMetrics) -> None:
    """Of two generations of one instance, the younger one's labels lead to it."""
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
    """Where an instance is scraped at several addresses at once, the same one leads to it in each tick."""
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
    policy, newest = want.policy, metrics.newest(name)
    if want.what in metrics.failed:
        return Absent(metrics.failed[want.what])
    value = metrics.values.get(want.what, {}).get(name)
    # What is read of other metrics is true all the same; a sum that lacks a part may read zero.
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
    if metrics.values.get(Age.TARGET, {}).get(name) == 0.0:
        return "its target is down, `up` is 0"
    if why := metrics.cause or metrics.near:
        return f"no series for {selector_text(want.policy)}: {why}"
    # What a preset reads of other programs, as of the kubelet, is said in its notes.
    metric = metric_of(want.template) if want.preset is not None and "$selector" in want.template else ""
    return f"no series of {metric}" if metric else "no series answered"


def _aged(policy: LoadPolicy, metrics: PolicyMetrics, newest: float | None, value: float, at: float) -> Sample:
    fresh_for = policy.spec.signals.freshFor
    if newest is not None:
        return sample_of(value, at - newest, fresh_for_seconds=fresh_for)
    if metrics.age_unknown:
        return sample_of(value, 0.0, fresh_for_seconds=fresh_for)
    # A rate outlives its target, so a value whose age nothing tells is as old as an answer can be.
    oldest = max(LOOKBACK_SECONDS, 2 * policy.spec.signals.window, fresh_for + 1)
    return sample_of(value, oldest, fresh_for_seconds=fresh_for)


def has_requests(wants: Collection[Want], metrics: PolicyMetrics) -> bool:
    """Whether some instance has a rate; of a policy without rates, whether anything is known of one."""
    rates = [want.what for want in wants if isinstance(want.what, Signal) and "$window" in want.template]
    return any(metrics.values.get(what) for what in rates) if rates else bool(metrics.names())


def lacks_age(metrics: PolicyMetrics) -> bool:
    """Whether some instance answered a value and no age."""
    newest = metrics.values.get(Age.NEWEST, {})
    return not all(math.isfinite(newest.get(name, math.nan)) for name in metrics.names())


def has_no_up(wants: Collection[Want], metrics: PolicyMetrics) -> bool:
    """Whether a policy without a preset has values but no `up` series, whatever their value."""
    plain = any(want.what is Age.NEWEST and want.template == UP_AGE for want in wants)
    return plain and not metrics.values.get(Age.NEWEST) and Age.NEWEST not in metrics.failed and bool(metrics.names())
