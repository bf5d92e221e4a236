"""An ablation study of the scaling rules.

Each rule is disabled in turn, in a scenario that needs it. Results are the means of three seeds.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from math import inf
from statistics import fmean
from typing import Any, NamedTuple
from unittest.mock import patch

from bench.report import Report
from bench.scaling import first_day, prometheus, synthetic
from bench.scaling.cases import Case
from bench.scaling.scalers import Trimtab
from trimtab_controller.decide.replicas import (
    controller,
    demand,
    error_budget,
    forecast,
    learning,
    replica_capacity,
)
from trimtab_controller.decide.replicas.replica_capacity import learn_capacity, without_ceiling
from trimtab_controller.model.replicas_state import CapacityState
from trimtab_controller.model.sample import Signal
from trimtab_controller.policy.base import Slo

SEEDS = (1, 2, 3)


class Ablation(NamedTuple):
    """One rule, and the scenario that shows its effect.

    Args:
        overrides: attributes to patch in `module` in order to disable the rule.
        first: initial replica count, if it differs from what the load needs.
        during: an incident, as in `Case`.
        hours: the length of the run. The rules for learning are judged on the first hour, and the others after it.
    """

    name: str
    trace: str
    fleet: str
    module: object
    overrides: Mapping[str, Any]
    first: int | None = None
    during: str | None = None
    hours: float = 1.0


class Figures(NamedTuple):
    """Replica-hours, percentage of SLO violations, replica starts, and overshoot."""

    hours: float
    percent: float
    starts: float
    overshoot: float

    def __str__(self) -> str:
        return f"{self.hours:.1f} h, {self.percent:.1f} %, {self.starts:.0f}, {self.overshoot:.1f} x"

    def clearly_worse_than(self, other: Figures) -> bool:
        """Return whether this is worse by 5 % in cost, 1 point in violations, a fifth in starts or 0.5 in overshoot."""
        costs = self.hours >= 1.05 * other.hours or self.overshoot >= other.overshoot + 0.5
        return costs or self.percent >= other.percent + 1.0 or self.starts >= 1.2 * other.starts + 1


def _without_ceiling(*args: Any, **options: Any) -> CapacityState | None:
    """Learn the capacity as usual, but discard the throughput ceiling."""
    state = learn_capacity(*args, **options)
    return state and without_ceiling(state)


ABLATIONS = (
    Ablation("backtest the scale-down window", "pulses:2", "few", error_budget, {"WINDOW_MINUTES": (5,)}, hours=2.25),
    Ablation("stretch that window by half", "bursts", "answers", error_budget, {"WINDOW_MARGIN": 1.0}, hours=2.25),
    Ablation(
        "allow load above the target in the backtest", "hump", "few", error_budget, {"CAPACITY_MARGIN": 1.0}, hours=2.25
    ),
    Ablation("keep no headroom for surges", "surge", "few", error_budget, {"MAX_HEADROOM": inf}, hours=2.25),
    Ablation(
        "count arrivals instead of reading a rate",
        "event",
        "cache",
        prometheus,
        {"LLM_SIGNALS": {*prometheus.LLM_SIGNALS} - {Signal.ARRIVED}},
    ),
    Ablation("add half of the trend", "event", "cache", forecast, {"TREND_DAMPING": 0.0}),
    Ablation("ignore a rise within the noise", "slow:2", "computing", forecast, {"NOISE_DEVIATIONS": 0.0}, hours=2.25),
    Ablation("cap the forecast at 20 % above arrivals", "event", "cache", forecast, {"MAX_GROWTH_FACTOR": inf}),
    Ablation(
        "retain the need for five minutes",
        "waves",
        "cache",
        demand,
        {"sliding_window_max": lambda _, now, at, __: ((at, now),)},
    ),
    Ablation("limit growth for a new load", "quiet", "cache", controller, {"growth_factor": lambda *_, **__: inf}),
    Ablation(
        "take served load as a lower bound", "quiet", "cache", replica_capacity, {"_raise_to": lambda state, _: state}
    ),
    Ablation("bound the capacity under overload", "outgrown", "cache", replica_capacity, {"SATURATED_SHARE": 0.0}),
    Ablation(
        "target 70 % utilisation where it is reported", "event", "web", replica_capacity, {"UTILISATION_TARGET": 0.0}
    ),
    Ablation(
        "probe higher throughput while the SLO has headroom",
        "waves",
        "room",
        replica_capacity,
        {"PROBE_FACTOR": 1.0, "AMPLE_PROBE_FACTOR": 1.0, "SOME_SLO_SHARE": 0.0},
    ),
    Ablation(
        "pause probing after a backlog", "event:2", "answers", replica_capacity, {"_has_recovered": lambda *_: True}
    ),
    Ablation(
        "probe up to 40 % near the SLO", "pulses:22", "answers", replica_capacity, {"SOME_SLO_SHARE": 0.0}, hours=2.5
    ),
    Ablation("cap the target after an SLO violation", "event", "web", learning, {"learn_capacity": _without_ceiling}),
    Ablation("count rejected requests as violations", "noise", "refusing", Slo, {"max_error_ratio": inf}, hours=2.25),
)


def make_case(rule: Ablation, seed: int) -> Case:
    """Return a rule's scenario, which is a synthetic trace or one of the first day's starts."""
    if rule.trace in first_day.STARTS:
        case = first_day.make_case(rule.trace, rule.fleet, seed)
        return replace(case, shape=replace(case.shape, at=[*case.shape.at[:-1], 3600.0 * rule.hours]))
    shape = synthetic.make_trace(synthetic.PREFIX + rule.trace, rule.hours)
    return Case(shape, rule.fleet, seed, first=rule.first, during=rule.during)


def measure(rule: Ablation) -> Figures:
    """Run Trimtab in a rule's scenario, and return the mean figures of all seeds."""
    per_run = []
    for seed in SEEDS:
        case = make_case(rule, seed)
        run = case.run(Trimtab(case.profile))
        per_run.append((run.hours, 100 * run.violation_ratio, run.starts, run.overshoot(case.trace, case.profile)))
    return Figures(*map(fmean, zip(*per_run, strict=True)))


def ablate(index: int) -> tuple[Figures, Figures]:
    """Return the figures with and without one rule."""
    rule = ABLATIONS[index]
    with patch.multiple(rule.module, **rule.overrides):
        without = measure(rule)
    return measure(rule), without


def main(argv: list[str]) -> int:
    """Check that disabling each rule makes the result clearly worse, and return the exit code."""
    parser = argparse.ArgumentParser("python -m bench scaling-rules", description=__doc__)
    parser.add_argument("name", nargs="?", default="", help="part of a rule's name; default: all rules")
    name = parser.parse_args(argv).name
    indices = [index for index, rule in enumerate(ABLATIONS) if name in rule.name]
    if not indices:
        parser.error(f"no rule's name contains {name!r}")
    report = Report("scaling, rule by rule")
    with ProcessPoolExecutor() as pool:
        for index, (with_it, without) in zip(indices, pool.map(ablate, indices), strict=True):
            rule = ABLATIONS[index]
            report.row(rule=rule.name, trace=rule.trace, fleet=rule.fleet, with_it=str(with_it), without=str(without))
            report.check(rule.name, str(without), "clearly worse", without.clearly_worse_than(with_it))
    return report.finish()
