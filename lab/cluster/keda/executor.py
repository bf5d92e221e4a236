"""The replica counts that KEDA sets itself, outside the range of its HPA."""

from collections.abc import Sequence
from dataclasses import dataclass

from lab.cluster.keda.objects import PAUSED_SCALE_IN, PAUSED_SCALE_OUT, Json, Metric, ScaledObject


@dataclass(frozen=True, slots=True)
class Poll:
    """The outcome of reading all triggers once."""

    is_active: bool
    has_error: bool


def summarize(metrics: Sequence[Metric], values: Sequence[float | None]) -> Poll:
    """Return the outcome of a poll from each metric's value, where None is a failure."""
    return Poll(is_active=bool(_active_metrics(metrics, values)), has_error=None in values)


def report_triggers(scaled: ScaledObject, values: Sequence[float | None]) -> Json:
    """Return `status.triggersActivity` for a poll. A failing trigger is inactive, as is each one under a formula."""
    active = _active_metrics(scaled.metrics, values)
    return {name: {"isActive": name in active} for name in scaled.trigger_metric_names}


def _active_metrics(metrics: Sequence[Metric], values: Sequence[float | None]) -> set[str]:
    pairs = zip(metrics, values, strict=True)
    return {metric.name for metric, value in pairs if value is not None and value > metric.activation}


def decide_replicas(scaled: ScaledObject, poll: Poll, replicas: int, inactive_seconds: float | None) -> int:
    """Return the workload's replica count after a poll.

    Args:
        inactive_seconds: the time since the last active poll; None if there has been none.
    """
    idle = scaled.idle_replicas
    if poll.is_active:
        is_idle = replicas == 0 or (idle is not None and replicas < scaled.min_replicas)
        activates = is_idle and not scaled.has_flag(PAUSED_SCALE_OUT)
        return max(1, scaled.min_replicas) if activates else replicas
    if poll.has_error:
        return replicas
    if idle is None and scaled.min_replicas > 0:
        return max(replicas, scaled.min_replicas)
    has_cooled_down = inactive_seconds is None or inactive_seconds >= scaled.cooldown_seconds
    deactivates = has_cooled_down and not scaled.has_flag(PAUSED_SCALE_IN)
    return min(replicas, idle or 0) if deactivates else replicas


def fallback_value(scaled: ScaledObject, metric: Metric, failures: int) -> float | None:
    """Return the value that makes the HPA ask for `fallback.replicas`; None if the fallback does not apply yet."""
    fallback = scaled.spec.get("fallback")
    if fallback is None or failures <= fallback["failureThreshold"] or metric.target_type != "AverageValue":
        return None
    return float(fallback["replicas"]) * float(metric.target)
