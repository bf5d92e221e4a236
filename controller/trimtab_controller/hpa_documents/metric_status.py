"""Compare each metric in an HPA's status with its target. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from trimtab_common.kubernetes.quantity import parse_quantity
from trimtab_common.scaler_kinds import HPA
from trimtab_controller.hpa_documents.triggers import RESOURCES, with_target
from trimtab_controller.model.snapshot import HpaView

_SOURCES = ("resource", "containerResource", "pods", "object", "external")
_UNITS = {"averageUtilization": " %", "averageValue": "", "value": ""}


@dataclass(frozen=True, slots=True)
class MetricStatus:
    """One metric of an HPA.

    Args:
        resource: `cpu` or `memory` if it comes from the pods' resource usage; otherwise empty.
        ratio: its value as a multiple of its target; None if the HPA reports none.
    """

    name: str
    resource: str
    ratio: float | None = None
    description: str = ""


def metric_statuses(hpa: HpaView) -> list[MetricStatus]:
    """Return the status of each metric of an HPA, or of the HPA that a ScaledObject generates."""
    metrics = hpa.metrics if hpa.scaler == HPA else hpa.made_metrics
    metrics = metrics or tuple(with_target(None, target) for target in hpa.spec.targets if target.name in RESOURCES)
    values = {_name(source): _part(source, "current") for source in map(_source, hpa.current_metrics)}
    return [_compare(source, values.get(_name(source), {})) for source in map(_source, metrics) if source]


def _compare(source: Mapping[str, Any], current: Mapping[str, Any]) -> MetricStatus:
    """Compare a metric's current value with its target, in the unit of that target."""
    name = _name(source)
    resource = str(source.get("name", ""))
    target = _part(source, "target")
    for field, unit in _UNITS.items():
        value = parse_quantity(current.get(field))
        if value is not None and (wanted := parse_quantity(target.get(field))):
            description = f"{current[field]}{unit}, target {target[field]}{unit}"
            return MetricStatus(name, resource, float(value / wanted), description)
    return MetricStatus(name, resource)


def _source(metric: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the part of a metric that its type selects. It is empty in the status of one that has failed."""
    return next((_part(metric, key) for key in _SOURCES if metric.get(key)), {})


def _name(source: Mapping[str, Any]) -> str:
    name = str(source.get("name") or _part(source, "metric").get("name", ""))
    return f"{source['container']}/{name}" if "container" in source else name


def _part(raw: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    """Return a nested object; empty if it is missing or malformed, since parsing validates only some of them."""
    part = raw.get(key)
    return part if isinstance(part, Mapping) else {}
