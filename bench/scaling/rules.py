"""Disable each rule of the capacity model in turn, on the same random scenes, and show the mean effect."""

from __future__ import annotations

from math import inf, sqrt
from statistics import fmean, stdev
from unittest.mock import patch

from bench.report import Report
from bench.scaling.init_policy import TrimtabFromInit
from bench.scaling.random_scenes import KINDS, draw_scene
from bench.scaling.runner import make_parser, run_all

ABLATIONS: dict[str, tuple[str, object]] = {
    "trend": ("forecast.TREND_MINUTES", 10**6),
    "reserve": ("error_budget.CAPACITY_MARGIN", 1e9),
    "scale-down-margin": ("demand.SCALE_DOWN_MARGIN", 1.0),
    "token-work": ("fleet_load.TOKEN_WEIGHTS", {}),
    "quantile-averaging": ("fleet_load.QUANTILE_AVERAGING_FACTOR", 1e-9),
    "standing-queue": ("server_queues.STANDING_SECONDS", inf),
    "probing": ("replica_capacity.MAX_PROBE_STEP", 0.0),
    "queue-warning": ("replica_capacity.BUSY_QUEUED_SHARE", inf),
    "caution": ("replica_capacity.QUICK_RECOVERY_SECONDS", inf),
    "ceiling": ("replica_capacity.DOUBLING_RECOVERIES", 1e-9),
}
"""By rule, a constant of `decide/replicas/` and the value that disables the rule."""


def _ablate(task: tuple[str, int, list[str]]) -> dict[str, dict[str, float]]:
    """Return what disabling each rule adds to one scene's figures."""
    kind, seed, rules = task
    scene = draw_scene(kind, seed)
    complete = scene.run(TrimtabFromInit(scene))
    effects = {}
    for rule in rules:
        constant, value = ABLATIONS[rule]
        with patch(f"trimtab_controller.decide.replicas.{constant}", value):
            without = scene.run(TrimtabFromInit(scene))
        effects[rule] = {
            "miss_points": 100.0 * (without.miss_ratio - complete.miss_ratio),
            "hours_%": 100.0 * (without.hours / complete.hours - 1.0),
            "starts": without.starts - complete.starts,
        }
    return effects


def main(argv: list[str]) -> int:
    """Print each rule's effect as a mean and its standard error, and return the exit code."""
    parser = make_parser("scaling-rules", __doc__)
    parser.add_argument("--seeds", nargs=2, type=int, default=(0, 10), metavar=("FIRST", "END"), help="default: 0 10")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=list(KINDS))
    parser.add_argument("--rules", nargs="+", choices=ABLATIONS, default=list(ABLATIONS))
    options = parser.parse_args(argv)
    tasks = [(kind, seed, options.rules) for seed in range(*options.seeds) for kind in options.kinds]
    if len(tasks) < 2:
        parser.error("--seeds and --kinds must give at least two scenes")
    scenes = list(run_all(_ablate, tasks, options.processes))
    report = Report(f"what disabling a rule adds, over {len(scenes)} scenes")
    for rule in options.rules:
        columns = {name: [scene[rule][name] for scene in scenes] for name in scenes[0][rule]}
        report.row(rule=rule, **{name: _format_mean(values) for name, values in columns.items()})
    return report.finish()


def _format_mean(values: list[float]) -> str:
    """Format a mean with its standard error."""
    return f"{fmean(values):+.1f} ± {stdev(values) / sqrt(len(values)):.1f}"
