"""Translation of HPA metrics and KEDA triggers into inputs for the simulated HPA."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from trimtab_controller.hpa_model.behavior import DEFAULT_DOWN, DEFAULT_UP, Behavior, Direction, RatePolicy, Select
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Value
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.replay.replica_model import Look
from trimtab_controller.scaler.triggers import (
    CPU,
    IN_FLIGHT,
    RATE,
    WAIT,
    Trigger,
    display_name,
    parse_quantity,
    parse_trigger,
)

WORDS = {CPU: "CPU", RATE: "requests/s", IN_FLIGHT: "running requests", WAIT: "waiting requests"}
IDLE_PERCENT = 1.0
"""The CPU utilization assumed if the history has none."""


def value_of(trigger: Trigger, look: Look, count: int) -> float | None:
    """Return a trigger's metric value for `count` identical replicas; None if the history lacks the metric."""
    each = [_of(look, what) for what in trigger.counts]
    return None if None in each else sum(one or 0.0 for one in each) * (1 if trigger.mean else count)


def metric_of(trigger: Trigger) -> AverageValue | Value:
    """Convert a trigger to the HPA model's metric, with its target in thousandths."""
    target = max(1, round(1000.0 * trigger.target))
    return AverageValue(target) if trigger.shared else Value(target)


def _of(look: Look, what: str) -> float | None:
    """Return one replica's request rate, running requests, waiting requests or CPU percent; None if unknown."""
    if what == IN_FLIGHT:  # of them, those that run
        return None if look.inside is None else max(0.0, look.inside - (look.wait or 0.0))
    if what == CPU:
        return IDLE_PERCENT if look.used is None else 100.0 * look.used
    found: float | None = getattr(look, what)
    return found


def triggers_of(found: HpaView) -> tuple[list[Trigger], list[str]]:
    """Split an autoscaler's metrics into the triggers that can be simulated and the names of the others."""
    played, others = list[Trigger](), list[str]()
    for metric in found.metrics:
        trigger = parse_trigger(metric)
        if trigger is None:
            others.append(display_name(metric))
        else:
            played.append(trigger)
    return played, others


def behavior_of(raw: Mapping[str, Any] | None) -> Behavior | None:
    """Parse an HPA's `spec.behavior`, filling in the API server's defaults; None if it is not set."""
    if not raw:
        return None
    return Behavior(_side(raw.get("scaleUp") or {}, DEFAULT_UP), _side(raw.get("scaleDown") or {}, DEFAULT_DOWN))


def _side(raw: Mapping[str, Any], usual: Direction) -> Direction:
    """Parse the `scaleUp` or `scaleDown` part of an HPA's behavior, taking omitted values from `defaults`."""
    rates: Sequence[Mapping[str, Any]] = raw.get("policies") or ()
    window, tolerance = raw.get("stabilizationWindowSeconds"), parse_quantity(raw.get("tolerance"))
    return Direction(
        tuple(RatePolicy(one["type"], one["value"], one["periodSeconds"]) for one in rates) or usual.policies,
        usual.window_seconds if window is None else window,
        Select(raw.get("selectPolicy") or "Max"),
        tolerance,
    )
