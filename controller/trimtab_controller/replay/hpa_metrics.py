"""Translation of HPA metrics and KEDA triggers into inputs for the simulated HPA."""

from trimtab_controller.hpa_documents.triggers import (
    CPU,
    IN_FLIGHT,
    RATE,
    WAIT,
    Trigger,
    display_name,
    parse_trigger,
)
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Value
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.replay.replica_model import ReplicaMetrics

QUANTITY_NAMES = {CPU: "CPU", RATE: "requests/s", IN_FLIGHT: "running requests", WAIT: "waiting requests"}
IDLE_CPU_PERCENT = 1.0
"""The CPU utilization assumed if the history has none."""


def trigger_value(trigger: Trigger, replica_metrics: ReplicaMetrics, count: int) -> float | None:
    """Return a trigger's metric value for `count` identical replicas; None if the history lacks the metric."""
    each = [_replica_value(replica_metrics, quantity) for quantity in trigger.counts]
    return None if None in each else sum(one or 0.0 for one in each) * (1 if trigger.mean else count)


def to_hpa_metric(trigger: Trigger) -> AverageValue | Value:
    """Convert a trigger to the HPA model's metric, with its target in thousandths."""
    target = max(1, round(1000.0 * trigger.target))
    return AverageValue(target) if trigger.shared else Value(target)


def _replica_value(replica_metrics: ReplicaMetrics, quantity: str) -> float | None:
    """Return one replica's request rate, running requests, waiting requests or CPU percent; None if unknown."""
    if quantity == IN_FLIGHT:  # running requests exclude the queued ones
        return (
            None if replica_metrics.inside is None else max(0.0, replica_metrics.inside - (replica_metrics.wait or 0.0))
        )
    if quantity == CPU:
        return IDLE_CPU_PERCENT if replica_metrics.used is None else 100.0 * replica_metrics.used
    found: float | None = getattr(replica_metrics, quantity)
    return found


def triggers_of(autoscaler: HpaView) -> tuple[list[Trigger], list[str]]:
    """Split an autoscaler's metrics into the triggers that can be simulated and the names of the others."""
    supported = list[Trigger]()
    unsupported = list[str]()
    for metric in autoscaler.metrics:
        trigger = parse_trigger(metric)
        if trigger is None:
            unsupported.append(display_name(metric))
        else:
            supported.append(trigger)
    return supported, unsupported
