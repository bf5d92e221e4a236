"""Validation of the capacity model on held-out minutes, and the reasons not to trust a backtest."""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from math import isnan

from trimtab_controller.replay.capacity_fit import (
    MIN_VIOLATION_MINUTES,
    Capacity,
    breach_probabilities,
    fit_capacity,
    unexplained_violations,
)
from trimtab_controller.replay.simulator import VIOLATION_THRESHOLD, Run
from trimtab_controller.replay.timeline import MINUTES_PER_DAY, Timeline
from trimtab_controller.replay.uncertainty import untested_minutes

HOLDOUT_DIVISOR = 3
"""The last 1/N of the history is held out to test the capacity model. A larger holdout leaves less to fit on."""
MAX_EXCLUDED_RATIO = 0.25
"""The share of the minutes that may be excluded before the rest no longer represents the period."""


class Doubt(StrEnum):
    """A reason not to trust the simulated SLO violations."""

    MISSED_VIOLATIONS = "missed_violations"
    FALSE_ALARMS = "false_alarms"
    UNEXPLAINED_VIOLATIONS = "unexplained_violations"
    EXCLUDED_MINUTES = "excluded_minutes"


@dataclass(frozen=True, slots=True)
class HoldoutScore:
    """How well the capacity model predicted SLO violations on held-out minutes.

    Args:
        minutes: the minutes evaluated.
        violations: those that violated the SLO.
        found: the violations that were predicted.
        false_alarms: the predicted violations that did not happen.
    """

    minutes: int
    violations: int
    found: int
    false_alarms: int

    @property
    def right(self) -> int:
        """The minutes that were predicted correctly."""
        return self.minutes - (self.violations - self.found) - self.false_alarms


def score_on_holdout(history: Timeline) -> HoldoutScore | None:
    """Fit the capacity on the earlier part of a history and score it on the rest; return None if it cannot be fitted.

    A violation at a load that the earlier part never saw counts as missed.
    """
    holdout_minutes = len(history) // HOLDOUT_DIVISOR
    holdout_minutes = holdout_minutes // MINUTES_PER_DAY * MINUTES_PER_DAY or holdout_minutes
    first = len(history) - holdout_minutes
    capacity = fit_capacity(history.part(0, first))
    if capacity is None or not holdout_minutes:
        return None
    holdout = history.part(first, len(history))
    probabilities = breach_probabilities(capacity, holdout.load, holdout.ready)
    outcomes = [
        ((probability or 0.0) > VIOLATION_THRESHOLD, slo_ratio > 1.0)
        for probability, slo_ratio in zip(probabilities, holdout.over, strict=True)
        if not isnan(slo_ratio)
    ]
    return HoldoutScore(
        minutes=len(outcomes),
        violations=sum(violated for _, violated in outcomes),
        found=outcomes.count((True, True)),
        false_alarms=outcomes.count((True, False)),
    )


def find_doubts(history: Timeline, capacity: Capacity, score: HoldoutScore | None, run: Run) -> Iterator[Doubt]:
    """Yield each reason not to trust a simulated run: the model is wrong more often than right, or sees too little."""
    if score is not None:
        if score.violations >= MIN_VIOLATION_MINUTES and score.found < score.violations / 2:
            yield Doubt.MISSED_VIOLATIONS
        if score.false_alarms >= MIN_VIOLATION_MINUTES and score.false_alarms > score.found:
            yield Doubt.FALSE_ALARMS
    violations = sum(slo_ratio > 1.0 for slo_ratio in history.over)
    if violations >= MIN_VIOLATION_MINUTES and len(unexplained_violations(capacity, history)) > violations / 2:
        yield Doubt.UNEXPLAINED_VIOLATIONS
    excluded = sum(map(isnan, history.over)) + untested_minutes(history, run)
    if excluded > MAX_EXCLUDED_RATIO * len(history):
        yield Doubt.EXCLUDED_MINUTES
