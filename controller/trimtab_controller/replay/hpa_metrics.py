"""The metrics of an HPA and the triggers of a ScaledObject, as people set them: which of them a history can play. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from trimtab_controller.hpa_model.behavior import DEFAULT_DOWN, DEFAULT_UP, Behavior, Direction, RatePolicy, Select
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Value
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.replay.replica_model import Look
from trimtab_controller.scaler.triggers import CPU, INSIDE, RATE, WAIT, Trigger, amount_of, name_of, trigger_of

WORDS = {CPU: "CPU", RATE: "requests/s", INSIDE: "running requests", WAIT: "waiting requests"}
IDLE_PERCENT = 1.0
"""What a CPU shows that says nothing of the load."""


def value_of(trigger: Trigger, look: Look, count: int) -> float | None:
    """What it shows of so many replicas that look the same; None where the history does not tell it."""
    each = [_of(look, what) for what in trigger.counts]
    return None if None in each else sum(one or 0.0 for one in each) * (1 if trigger.mean else count)


def metric_of(trigger: Trigger) -> AverageValue | Value:
    """As the HPA's controller reckons it, in thousandths."""
    target = max(1, round(1000.0 * trigger.target))
    return AverageValue(target) if trigger.shared else Value(target)


def _of(look: Look, what: str) -> float | None:
    if what == INSIDE:  # of them, those that run
        return None if look.inside is None else max(0.0, look.inside - (look.wait or 0.0))
    if what == CPU:
        return IDLE_PERCENT if look.used is None else 100.0 * look.used
    found: float | None = getattr(look, what)
    return found


def triggers_of(found: HpaView) -> tuple[list[Trigger], list[str]]:
    """Those that can be played, and the names of the others."""
    played, others = list[Trigger](), list[str]()
    for metric in found.metrics:
        trigger = trigger_of(metric)
        if trigger is None:
            others.append(name_of(metric))
        else:
            played.append(trigger)
    return played, others


def behavior_of(raw: Mapping[str, Any] | None) -> Behavior | None:
    """`spec.behavior`; what it leaves open is as the API server fills it in."""
    if not raw:
        return None
    return Behavior(_side(raw.get("scaleUp") or {}, DEFAULT_UP), _side(raw.get("scaleDown") or {}, DEFAULT_DOWN))


def _side(raw: Mapping[str, Any], usual: Direction) -> Direction:
    rates: Sequence[Mapping[str, Any]] = raw.get("policies") or ()
    window, tolerance = raw.get("stabilizationWindowSeconds"), amount_of(raw.get("tolerance"))
    return Direction(
        tuple(RatePolicy(one["type"], one["value"], one["periodSeconds"]) for one in rates) or usual.policies,
        usual.window_seconds if window is None else window,
        Select(raw.get("selectPolicy") or "Max"),
        tolerance,
    )
