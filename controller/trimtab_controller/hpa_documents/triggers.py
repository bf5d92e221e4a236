"""Interpret HPA metrics and KEDA triggers: what they count, and which of their targets Trimtab may move."""

import re
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from trimtab_common.kubernetes.quantity import parse_quantity
from trimtab_common.policy.scaling import UNREACHABLE_CPU_PERCENT
from trimtab_controller.model.snapshot import ResourceTarget

RESOURCES, REQUESTS = ("cpu", "memory"), "requests"
PERCENT_PLACEHOLDER = ResourceTarget("cpu", UNREACHABLE_CPU_PERCENT)
"""Found on HPAs that earlier releases created, until the next write."""
CORES_PLACEHOLDER = ResourceTarget("cpu cores", 1_000_000)
PLACEHOLDERS = (PERCENT_PLACEHOLDER, CORES_PLACEHOLDER)
"""The two forms of a target that no pod reaches. An HPA can read the percentage only if the pods request CPU."""
_CORES_RESOURCE = {"name": "cpu", "target": {"type": "AverageValue", "averageValue": "1M"}}
"""`CORES_PLACEHOLDER` in the API server's canonical spelling."""
CPU, RATE, IN_FLIGHT, WAIT = "used", "rate", "inside", "wait"
SUM = r"(?:sum|(?P<mean>avg))\s*(?:by\s*\([^()]*\))?"
SERIES = r"(?P<name>[a-zA-Z_:][\w:]*)\s*(?:\{[^{}]*\})?"
TERM = re.compile(
    rf"{SUM}\s*\(\s*(?:(?P<over>rate|irate|[a-z]+_over_time)\s*\(\s*{SERIES}\s*\[\w+\]\s*\)"
    rf"|{SERIES.replace('name', 'plain')})\s*\)"
)
"""PromQL that sums one metric over all replicas, such as `sum(rate(http_requests_total[1m]))`."""
BETWEEN = re.compile(r"(?:[\s+()]|or\s+vector\(0\)|or\s+on\s*\(\)\s+vector\(0\))*")
"""The PromQL that may join such terms without changing what they count."""
NON_COUNT_WORDS = {"seconds", "time", "duration", "tokens", "token", "size", "bytes", "perc", "percent", "ratio"}
WAITING, RUNNING = (
    {"waiting", "queue", "queued", "pending", "deferred"},
    {"running", "processing", "inflight", "inprogress", "active"},
)
REQUEST_WORDS = re.compile(r"req|rq|quer", re.IGNORECASE)
"""Matches the name of a metric that counts requests rather than sessions or pods."""


@dataclass(frozen=True, slots=True)
class Trigger:
    """A metric or trigger whose meaning is known.

    Args:
        counts: what it sums over the replicas. `CPU` is in percent of the request.
        target: per replica if `shared`, and otherwise for the whole workload.
        mean: whether its value is the mean of the replicas instead of their sum.
    """

    counts: tuple[str, ...]
    target: float
    shared: bool = True
    mean: bool = False


def movable_target(raw: Mapping[str, Any]) -> ResourceTarget | None:
    """Return the cpu, memory, running-requests or placeholder target of a raw metric or trigger; otherwise None."""
    resource = raw.get("resource") or {}
    if resource == _CORES_RESOURCE:
        return CORES_PLACEHOLDER
    if raw.get("type") == "Resource":
        percent = (resource.get("target") or {}).get("averageUtilization")
        return ResourceTarget(resource["name"], percent) if percent and resource["name"] in RESOURCES else None
    trigger = parse_trigger(raw)
    if (
        trigger is None
        or trigger.mean
        or not trigger.shared
        or not {IN_FLIGHT} <= {*trigger.counts} <= {IN_FLIGHT, WAIT}
    ):
        return None
    return ResourceTarget(REQUESTS, round(trigger.target)) if round(trigger.target) else None


def requests_text(raw: Mapping[str, Any]) -> Any:
    """Return the target of a metric or trigger on running requests as it is written, such as "7.5" or "500m"."""
    if "metadata" in raw:
        return raw["metadata"]["threshold"]
    return raw[_source_key(raw)]["target"]["averageValue"]


def with_requests_text(raw: Mapping[str, Any], text: object) -> dict[str, Any]:
    """Return a copy of a metric or trigger on running requests with its target written as `text`."""
    if "metadata" in raw:
        return {**raw, "metadata": {**raw["metadata"], "threshold": text}}
    return _with_target_fields(raw, {"averageValue": text})


def requests_index(metrics: Sequence[Mapping[str, Any]]) -> int | None:
    """Return the position of the metric or trigger whose target `scaling.requests` moves; None if there is none."""
    targets = enumerate(map(movable_target, metrics))
    return next((index for index, target in targets if target is not None and target.name == REQUESTS), None)


def with_target(raw: Mapping[str, Any] | None, target: ResourceTarget) -> dict[str, Any]:
    """Return a copy of a metric or trigger with a new target, or a new Resource metric for cpu or memory."""
    if target == CORES_PLACEHOLDER:
        return {"type": "Resource", "resource": deepcopy(_CORES_RESOURCE)}
    if raw is None:
        raw = {"type": "Resource", "resource": {"name": target.name, "target": {"type": "Utilization"}}}
    if target.name in RESOURCES:
        return _with_target_fields(raw, {"averageUtilization": target.percent})
    return with_requests_text(raw, str(target.percent))


def _with_target_fields(raw: Mapping[str, Any], fields: Mapping[str, object]) -> dict[str, Any]:
    """Return a copy of an HPA metric with these fields of its target replaced."""
    key = _source_key(raw)
    return {**raw, key: {**raw[key], "target": {**raw[key]["target"], **fields}}}


def _source_key(raw: Mapping[str, Any]) -> str:
    """Return the key of an HPA metric's source, such as `containerResource` for the type ContainerResource."""
    kind = str(raw.get("type", ""))
    return kind[:1].lower() + kind[1:]


def parse_trigger(raw: Mapping[str, Any]) -> Trigger | None:
    """Interpret a raw HPA metric or KEDA trigger, or return None if its meaning is unknown."""
    kind = str(raw.get("type", ""))
    if isinstance(raw.get("metadata"), dict):
        return _parse_keda_trigger(kind, raw, raw["metadata"])
    source = raw.get(_source_key(raw)) or {}
    target = source.get("target") or {}
    if kind in {"Resource", "ContainerResource"}:
        percent = UNREACHABLE_CPU_PERCENT if source == _CORES_RESOURCE else target.get("averageUtilization")
        return Trigger((CPU,), percent) if source.get("name") == "cpu" and percent else None
    counts = _classify_metric(str((source.get("metric") or {}).get("name", "")))
    amount = parse_quantity(target.get("averageValue") or target.get("value"))
    return Trigger((counts,), amount, shared="averageValue" in target) if counts and amount else None


def _parse_keda_trigger(kind: str, raw: Mapping[str, Any], given: Mapping[str, Any]) -> Trigger | None:
    """Interpret a KEDA `cpu` or `prometheus` trigger, or return None. Its threshold is per replica by default."""
    how = raw.get("metricType") or given.get("type")
    if kind == "cpu":
        percent = parse_quantity(given.get("value"))
        return Trigger((CPU,), percent) if percent and how in {None, "Utilization"} else None
    amount, query = parse_quantity(given.get("threshold")), str(given.get("query", ""))
    terms = [*TERM.finditer(query)]
    if kind != "prometheus" or not amount or not terms or not BETWEEN.fullmatch(TERM.sub("", query)):
        return None
    counts = tuple(_classify_metric(term["name"] or term["plain"], term["over"] or "") for term in terms)
    means = {term["mean"] is not None for term in terms}
    return (
        Trigger(counts, amount, shared=how != "Value", mean=True in means) if all(counts) and len(means) == 1 else None
    )


def _classify_metric(name: str, over: str = "") -> str:
    """Guess from its name whether a metric counts waiting requests, running requests or a request rate; empty if
    none.
    """
    words = set(re.split(r"[_:\W]+", re.sub("in_(flight|progress)", r"in\1", name.lower())))
    if over.endswith("rate") or words & {"rate", "second"}:
        return RATE if words & {"request", "requests"} and not words & NON_COUNT_WORDS else ""
    if words & NON_COUNT_WORDS or words & {"total", "sum", "count", "bucket"}:
        return ""
    return WAIT if words & WAITING else IN_FLIGHT if words & RUNNING and REQUEST_WORDS.search(name) else ""


def display_name(metric: Mapping[str, Any]) -> str:
    """Return the name by which users know a metric or trigger: its metric name, its query or its type."""
    kind = str(metric.get("type") or metric.get("targetMetric", "?"))
    source = metric.get(kind[:1].lower() + kind[1:]) or metric.get("metadata") or {}
    named = source.get("name") or (source.get("metric") or {}).get("name") or source.get("metricName")
    query = source.get("query")
    return str(named or (f"{kind} ({' '.join(str(query).split())})" if query else kind))
