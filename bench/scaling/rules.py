"""`make bench-scaling.rules`: an ablation study of the scaling rules.

Each rule is disabled in turn, in a scenario that needs it. Results are the means of three seeds.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace
from functools import cache
from math import inf
from statistics import fmean
from typing import Any, NamedTuple
from unittest.mock import patch

from bench.report import Report
from bench.scaling import prometheus, synthetic
from bench.scaling.__main__ import MEAN_LOAD_REPLICAS, OURS, run_scaler
from bench.scaling.profiles import PROFILES
from trimtab_controller.decide.replicas import demand, forecast, learning, replica_capacity
from trimtab_controller.decide.replicas.replica_capacity import learn_capacity
from trimtab_controller.model.replicas_state import CapacityState
from trimtab_controller.model.sample import Signal
from trimtab_controller.policy.base import Slo

SEEDS = (1, 2, 3)


class Ablation(NamedTuple):
    """One rule, and the scenario that shows its effect.

    Args:
        overrides: attributes to patch in `module` in order to disable the rule.
        first: initial replica count, if it differs from what the load needs.
        during: an incident, with the values of BENCH_DURING.
    """

    name: str
    trace: str
    fleet: str
    module: object
    overrides: Mapping[str, Any]
    first: int | None = None
    during: str | None = None


class Figures(NamedTuple):
    """Replica-hours, percentage of SLO violations, replicas stopped before they were ready, and overshoot."""

    hours: float
    percent: float
    wasted_starts: float
    overshoot: float

    def __str__(self) -> str:
        return f"{self.hours:.1f} h, {self.percent:.1f} %, {self.wasted_starts:.0f}, {self.overshoot:.1f} x"

    def clearly_worse_than(self, other: Figures) -> bool:
        """Return whether this is worse by 5 % in cost, 1 point in violations, 3 wasted starts or 0.5 in overshoot."""
        costs = self.hours >= 1.05 * other.hours or self.overshoot >= other.overshoot + 0.5
        return costs or self.percent >= other.percent + 1.0 or self.wasted_starts >= other.wasted_starts + 3


def _without_ceiling(*args: Any, **options: Any) -> CapacityState | None:
    """Learn the capacity as usual, but discard the throughput ceiling."""
    state = learn_capacity(*args, **options)
    return state and replace(state, throughput_ceiling=None)


ABLATIONS = (
    Ablation(
        "count arrivals instead of reading a rate",
        "event",
        "cache",
        prometheus,
        {"LLM_SIGNALS": {*prometheus.LLM_SIGNALS} - {Signal.ARRIVED}},
    ),
    Ablation("add half of the trend", "waves:3", "computing", forecast, {"TREND_DAMPING": 0.0}),
    Ablation(
        "count a rise only above the three-minute peak", "hump", "computing", forecast, {"TREND_BASELINE_SECONDS": 0.0}
    ),
    Ablation("add the recurring rise", "waves", "web", forecast, {"TYPICAL_RISE_QUANTILE": 0.0}),
    Ablation(
        "omit the recurring rise while load is flat", "event:2", "computing", forecast, {"RECENT_RANGE_SECONDS": inf}
    ),
    Ablation(
        "add the backlog inside the servers", "noise", "slots", demand, {"_waiting_in_servers": lambda *_: 0.0}, first=4
    ),
    Ablation("cap the forecast at 20 % above arrivals", "event", "cache", forecast, {"MAX_GROWTH_FACTOR": inf}),
    Ablation(
        "retain the need for five minutes",
        "waves",
        "cache",
        demand,
        {"sliding_window_max": lambda _, now, at, __: ((at, now),)},
    ),
    Ablation("ignore decreases below 10 %", "hump", "computing", demand, {"SCALE_DOWN_TOLERANCE": 0.0}),
    Ablation("regress ITL on batch size", "noise", "few", replica_capacity, {"ITL_SLOWDOWN_TARGET": 1.0}),
    Ablation("limit extrapolation of the regression", "waves", "few", replica_capacity, {"MAX_EXTRAPOLATION": inf}),
    Ablation(
        "target 70 % utilisation where it is reported", "event", "web", replica_capacity, {"UTILISATION_TARGET": 0.0}
    ),
    Ablation(
        "probe higher throughput while the SLO has headroom",
        "waves",
        "room",
        replica_capacity,
        {"MIN_PROBE_FACTOR": 1.0, "MAX_PROBE_FACTOR": 1.0},
    ),
    Ablation(
        "pause probing after a backlog", "event:2", "answers", replica_capacity, {"_has_recovered": lambda *_: True}
    ),
    Ablation("probe up to 40 % near the SLO", "waves", "room", replica_capacity, {"INFORMATIVE_SLO_SHARE": inf}),
    Ablation(
        "stop probing at 3 times the single-request ITL",
        "hump",
        "computing",
        replica_capacity,
        {"MAX_ITL_SLOWDOWN": inf},
    ),
    Ablation("cap the target after an SLO violation", "event", "web", learning, {"learn_capacity": _without_ceiling}),
    Ablation("cap the target where queueing starts", "noise", "few", replica_capacity, {"QUEUEING_REPLICA_SHARE": inf}),
    Ablation(
        "re-probe a cap below the usual load",
        "noise",
        "cache",
        replica_capacity,
        {"_lift_ceiling": lambda ceiling, *_: ceiling},
        during="prompts",
    ),
    Ablation("count rejected requests as violations", "waves", "refusing", Slo, {"max_error_ratio": inf}),
)


def measure(trace: str, fleet: str, first: int | None, during: str | None) -> Figures:
    """Run Trimtab on a synthetic trace, and return the mean figures of all seeds."""
    shape, profile = synthetic.make_trace(synthetic.PREFIX + trace), PROFILES[fleet]
    runs = [run_scaler(shape, fleet, OURS, seed, 15.0, first=first, during=during) for seed in SEEDS]
    per_run = [
        (
            r.hours,
            100.0 * r.violation_ratio,
            r.wasted_starts,
            r.overshoot(shape.scaled_to_mean(MEAN_LOAD_REPLICAS * profile.knee.rps), profile),
        )
        for r in runs
    ]
    return Figures(*map(fmean, zip(*per_run, strict=True)))


def main() -> int:
    """Check that disabling each rule makes the result clearly worse, and return the exit code."""
    report, shipped = Report("scaling, rule by rule"), cache(measure)
    for rule in ABLATIONS:
        with_it = shipped(rule.trace, rule.fleet, rule.first, rule.during)
        with patch.multiple(rule.module, **rule.overrides):
            without = measure(rule.trace, rule.fleet, rule.first, rule.during)
        report.row(rule=rule.name, trace=rule.trace, fleet=rule.fleet, with_it=str(with_it), without=str(without))
        report.check(rule.name, str(without), "clearly worse", without.clearly_worse_than(with_it))
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
