"""What an HPA's metric or a KEDA trigger adds up, as people set them, and the targets of them that Trimtab may move.

Where one adds up running requests, its target is how many of them one replica should have inside.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from trimtab_controller.model.snapshot import ResourceTarget

RESOURCES, REQUESTS = ("cpu", "memory"), "requests"
CPU, RATE, INSIDE, WAIT = "used", "rate", "inside", "wait"
SUM = r"(?:sum|(?P<mean>avg))\s*(?:by\s*\([^()]*\))?"
SERIES = r"(?P<name>[a-zA-Z_:][\w:]*)\s*(?:\{[^{}]*\})?"
TERM = re.compile(
    rf"{SUM}\s*\(\s*(?:(?P<over>rate|irate|[a-z]+_over_time)\s*\(\s*{SERIES}\s*\[\w+\]\s*\)|{SERIES.replace('name', 'plain')})\s*\)"
)
"""PromQL that adds up one metric of all replicas: `sum(vllm:num_requests_waiting{...})`, `sum(rate(http_requests_total[1m]))`."""
BETWEEN = re.compile(r"(?:[\s+()]|or\s+vector\(0\)|or\s+on\s*\(\)\s+vector\(0\))*")
"""What may stand between such terms."""
NO_COUNT = {"seconds", "time", "duration", "tokens", "token", "size", "bytes", "perc", "percent", "ratio"}
WAITING, RUNNING = (
    {"waiting", "queue", "queued", "pending", "deferred"},
    {"running", "processing", "inflight", "inprogress", "active"},
)
ASKED = re.compile(r"req|rq|quer", re.IGNORECASE)
"""In the name of what counts requests, and not sessions or pods."""
UNITS = {"m": 1e-3, "": 1.0, "k": 1e3, "M": 1e6, "G": 1e9}


@dataclass(frozen=True, slots=True)
class Trigger:
    """One metric whose meaning is known.

    Args:
        counts: what it adds up over the replicas; `CPU` is percent of the request.
        target: by replica if `shared`, else for the whole.
        mean: whether it shows the mean of the replicas instead of their sum.
    """

    counts: tuple[str, ...]
    target: float
    shared: bool = True
    mean: bool = False


def target_of(raw: Mapping[str, Any]) -> ResourceTarget | None:
    """The target in one metric or trigger that Trimtab may move; None for those that stay their owner's."""
    resource = raw.get("resource") or {}
    if raw.get("type") == "Resource":
        percent = (resource.get("target") or {}).get("averageUtilization")
        return ResourceTarget(resource["name"], percent) if percent and resource["name"] in RESOURCES else None
    trigger = trigger_of(raw)
    if trigger is None or trigger.mean or not trigger.shared or not {INSIDE} <= {*trigger.counts} <= {INSIDE, WAIT}:
        return None
    return ResourceTarget(REQUESTS, round(trigger.target)) if round(trigger.target) else None


def with_target(raw: Mapping[str, Any] | None, target: ResourceTarget) -> dict[str, Any]:
    """The metric or trigger with this target in it, or a new metric for CPU or memory."""
    if target.name in RESOURCES:
        aim = {"type": "Utilization", "averageUtilization": target.percent}
        return {"type": "Resource", "resource": {"name": target.name, "target": aim}}
    metric = dict(raw or {})
    if "metadata" in metric:
        return {**metric, "metadata": {**metric["metadata"], "threshold": str(target.percent)}}
    kind = "external" if "external" in metric else "pods"
    aim = {**metric[kind]["target"], "averageValue": str(target.percent)}
    return {**metric, kind: {**metric[kind], "target": aim}}


def trigger_of(raw: Mapping[str, Any]) -> Trigger | None:
    """What it means; None when that is not known."""
    kind = str(raw.get("type", ""))
    if isinstance(raw.get("metadata"), dict):
        return _of_keda(kind, raw, raw["metadata"])
    source = raw.get(kind[:1].lower() + kind[1:]) or {}
    target = source.get("target") or {}
    if kind in {"Resource", "ContainerResource"}:
        percent = target.get("averageUtilization")
        return Trigger((CPU,), percent) if source.get("name") == "cpu" and percent else None
    counts = _counts(str((source.get("metric") or {}).get("name", "")))
    amount = amount_of(target.get("averageValue") or target.get("value"))
    return Trigger((counts,), amount, shared="averageValue" in target) if counts and amount else None


def _of_keda(kind: str, raw: Mapping[str, Any], given: Mapping[str, Any]) -> Trigger | None:
    """`threshold` is shared out by the replicas unless `metricType` says otherwise."""
    how = raw.get("metricType") or given.get("type")
    if kind == "cpu":
        percent = amount_of(given.get("value"))
        return Trigger((CPU,), percent) if percent and how in {None, "Utilization"} else None
    amount, query = amount_of(given.get("threshold")), str(given.get("query", ""))
    terms = [*TERM.finditer(query)]
    if kind != "prometheus" or not amount or not terms or not BETWEEN.fullmatch(TERM.sub("", query)):
        return None
    counts = tuple(_counts(term["name"] or term["plain"], term["over"] or "") for term in terms)
    means = {term["mean"] is not None for term in terms}
    return (
        Trigger(counts, amount, shared=how != "Value", mean=True in means) if all(counts) and len(means) == 1 else None
    )


def _counts(name: str, over: str = "") -> str:
    """What a metric of this name counts: requests that wait or run, or those of a second; empty when that is not known."""
    words = set(re.split(r"[_:\W]+", re.sub("in_(flight|progress)", r"in\1", name.lower())))
    if over.endswith("rate") or words & {"rate", "second"}:
        return RATE if words & {"request", "requests"} and not words & NO_COUNT else ""
    if words & NO_COUNT or words & {"total", "sum", "count", "bucket"}:
        return ""
    return WAIT if words & WAITING else INSIDE if words & RUNNING and ASKED.search(name) else ""


def amount_of(text: object) -> float | None:
    """A number as Kubernetes writes it: 5, "500m", "2k"."""
    number = re.fullmatch(r"([\d.]+)([mkMG]?)", str(text))
    try:
        return float(number[1]) * UNITS[number[2]] if number else None
    except ValueError:
        return None


def name_of(metric: Mapping[str, Any]) -> str:
    """What people know it by."""
    kind = str(metric.get("type") or metric.get("targetMetric", "?"))
    source = metric.get(kind[:1].lower() + kind[1:]) or metric.get("metadata") or {}
    named = source.get("name") or (source.get("metric") or {}).get("name") or source.get("metricName")
    query = source.get("query")
    return str(named or (f"{kind} ({' '.join(str(query).split())})" if query else kind))
