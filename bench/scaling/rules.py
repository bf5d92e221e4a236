"""`make bench-scaling.rules`: what each rule of demand is for. One at a time is switched off, in a case that needs it; means of three seeds."""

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
    """With the values `overrides` in its module, it does nothing. `first`: replicas at the start, where not as many as are needed; `during`: as BENCH_DURING."""

    name: str
    trace: str
    fleet: str
    module: object
    overrides: Mapping[str, Any]
    first: int | None = None
    during: str | None = None


class Figures(NamedTuple):
    """Replica-hours, percent of the requests over the SLO, replicas that were stopped before they served, and the most over those that were needed."""

    hours: float
    percent: float
    wasted_starts: float
    overshoot: float

    def __str__(self) -> str:
        return f"{self.hours:.1f} h, {self.percent:.1f} %, {self.wasted_starts:.0f}, {self.overshoot:.1f} x"

    def clearly_worse_than(self, other: Figures) -> bool:
        """By a twentieth of the hours, by one request in a hundred, by three replicas, or by half of those that are needed."""
        costs = self.hours >= 1.05 * other.hours or self.overshoot >= other.overshoot + 0.5
        return costs or self.percent >= other.percent + 1.0 or self.wasted_starts >= other.wasted_starts + 3


def _without_ceiling(*args: Any, **options: Any) -> CapacityState | None:
    state = learn_capacity(*args, **options)
    return state and replace(state, throughput_ceiling=None)


ABLATIONS = (
    Ablation(
        "arrivals are counted, not a rate",
        "event",
        "cache",
        prometheus,
        {"LLM_SIGNALS": {*prometheus.LLM_SIGNALS} - {Signal.ARRIVED}},
    ),
    Ablation("half of the trend", "waves:3", "computing", forecast, {"TREND_DAMPING": 0.0}),
    Ablation("a rise is above the last three minutes", "hump", "computing", forecast, {"TREND_BASELINE_SECONDS": 0.0}),
    Ablation("what usually comes on top", "waves", "web", forecast, {"TYPICAL_RISE_QUANTILE": 0.0}),
    Ablation("but not while the load stands still", "event:2", "computing", forecast, {"RECENT_RANGE_SECONDS": inf}),
    Ablation("what waits in the servers", "noise", "slots", demand, {"_waiting_in_servers": lambda *_: 0.0}, first=4),
    Ablation("at most a fifth above what arrives", "event", "cache", forecast, {"MAX_GROWTH_FACTOR": inf}),
    Ablation(
        "what was needed is kept for five minutes",
        "waves",
        "cache",
        demand,
        {"sliding_window_max": lambda _, now, at, __: ((at, now),)},
    ),
    Ablation("less than a tenth is not taken away", "hump", "computing", demand, {"SCALE_DOWN_TOLERANCE": 0.0}),
    Ablation("the line of token times", "noise", "few", replica_capacity, {"ITL_SLOWDOWN_TARGET": 1.0}),
    Ablation("it is followed a little at a time", "waves", "few", replica_capacity, {"MAX_EXTRAPOLATION": inf}),
    Ablation(
        "70 % full, where a server says how full it is", "event", "web", replica_capacity, {"UTILISATION_TARGET": 0.0}
    ),
    Ablation(
        "while the SLO has room, more is tried",
        "waves",
        "room",
        replica_capacity,
        {"MIN_PROBE_FACTOR": 1.0, "MAX_PROBE_FACTOR": 1.0},
    ),
    Ablation(
        "but not just after a backlog", "event:2", "answers", replica_capacity, {"_has_recovered": lambda *_: True}
    ),
    Ablation("up to 40 % more near the SLO", "waves", "room", replica_capacity, {"INFORMATIVE_SLO_SHARE": inf}),
    Ablation("not past three times the token time", "hump", "computing", replica_capacity, {"MAX_ITL_SLOWDOWN": inf}),
    Ablation("where the SLO broke is remembered", "event", "web", learning, {"learn_capacity": _without_ceiling}),
    Ablation("so is where requests begin to wait", "noise", "few", replica_capacity, {"QUEUEING_REPLICA_SHARE": inf}),
    Ablation(
        "a cliff below the usual work is tried again",
        "noise",
        "cache",
        replica_capacity,
        {"_lift_ceiling": lambda cliff, *_: cliff},
        during="prompts",
    ),
    Ablation("refused requests break the SLO", "waves", "refusing", Slo, {"most_failed": inf}),
)


def measure(trace: str, fleet: str, first: int | None, during: str | None) -> Figures:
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
