"""Disable each scaling rule in turn, on the same random scenes, and show the mean effect.

With --slots, the rules and scenes are those of servers with slots, and two of three scenes have a fault.
"""

from dataclasses import replace
from functools import partial
from itertools import pairwise
from math import inf, sqrt
from random import Random
from statistics import fmean, stdev
from typing import NamedTuple
from unittest.mock import patch

from lab.simulations.report import Report
from lab.simulations.runner import make_parser, run_all, select_seeds
from lab.simulations.scaling.init_policy import TrimtabFromInit
from lab.simulations.scaling.peers.controller import TrimtabBehindGateway
from lab.simulations.scaling.peers.fleet import Fleet
from lab.simulations.scaling.peers.scenes import FAMILIES, draw
from lab.simulations.scaling.random.command import KINDS, draw_scene

ABLATIONS: dict[str, tuple[str, object]] = {
    "trend": ("methods.capacity.forecast.TREND_MINUTES", 10**6),
    "reserve": ("methods.capacity.reserve.CAPACITY_MARGIN", 1e9),
    "scale-down-margin": ("methods.capacity.sizing.SCALE_DOWN_MARGIN", 1.0),
    "token-work": ("methods.capacity.fleet_load.TOKEN_WEIGHTS", {}),
    "quantile-averaging": ("methods.capacity.fleet_load.QUANTILE_AVERAGING_FACTOR", 1e-9),
    "standing-queue": ("measure.load.STANDING_SECONDS", inf),
    "probing": ("methods.capacity.replica_capacity.MAX_PROBE_STEP", 0.0),
    "queue-warning": ("methods.capacity.replica_capacity.BUSY_QUEUED_SHARE", inf),
    "caution": ("methods.capacity.replica_capacity.QUICK_RECOVERY_SECONDS", inf),
    "ceiling": ("methods.capacity.replica_capacity.DOUBLING_RECOVERIES", 1e-9),
    "new-load": ("methods.capacity.sizing._growth_limit", lambda *_: None),
    "new-replica-hold": ("hold.stabilization.STABILIZATION_SECONDS", -inf),
    "ceiling-review": ("methods.capacity.replica_capacity._review_ceiling", lambda state, *_: state),
    "trial-review": ("methods.capacity.replica_capacity._review_trial", lambda state, *_: state),
    "severity": ("measure.trial._severity", lambda *_: 1.0),
}
"""By rule, a constant of `decide/replicas/` and the value that disables the rule."""
SLOT_ABLATIONS: dict[str, tuple[str, object]] = {
    "proven-throughput": ("methods.slots.sizing._proven_replicas", lambda *_: 0),
    "contention": ("measure.slot_speed._contended_at", lambda *_: None),
    "slowdown": ("measure.slot_speed.is_slowed_down", lambda *_: False),
    "sustained-rate": ("methods.slots.sizing._sustained_rps", lambda *_: 0.0),
    "noise": ("methods.slots.sizing.NOISE_DEVIATIONS", 0.0),
    "growth": ("methods.slots.sizing.GROWTH_PER_SECOND", 0.0),
    "surge-reserve": ("hold.surges.MIN_STARTUP_SECONDS", inf),
}
FAULTS = ("none", "overstated slots", "slow dependency")


class Figures(NamedTuple):
    """The result of one run."""

    miss_ratio: float
    hours: float
    starts: int


def _run_capacity_scene(kind: str, seed: int) -> Figures:
    scene = draw_scene(kind, seed)
    result = scene.run(TrimtabFromInit(scene))
    return Figures(result.miss_ratio, result.hours, result.starts)


def _run_slot_scene(family: str, seed: int) -> Figures:
    slot_scene = draw(family, seed)
    rng = Random(f"{family}:{seed}:fault")
    fault = FAULTS[seed % len(FAULTS)]
    if fault == "overstated slots":
        slot_scene = slot_scene._replace(slots=slot_scene.slots * rng.choice((2, 4, 16)))
    elif fault == "slow dependency":
        loads = list(slot_scene.scene.loads)
        first_tick = rng.randrange(100, 400)
        for tick in range(first_tick, first_tick + rng.randrange(20, 80)):
            mix = loads[tick].mix
            loads[tick] = loads[tick]._replace(mix=mix._replace(output_tokens=10.0 * mix.output_tokens))
        slot_scene = slot_scene._replace(scene=replace(slot_scene.scene, loads=loads))
    fleet = Fleet(slot_scene).run(TrimtabBehindGateway(slot_scene.scene, slot_scene.slots))
    starts = sum(max(after - before, 0) for before, after in pairwise(fleet.sizes))
    return Figures(fleet.miss_ratio, fleet.hours, starts)


def _ablate(task: tuple[str, int, list[str]]) -> dict[str, dict[str, float]]:
    """Return what disabling each rule adds to one scene's figures."""
    kind, seed, rules = task
    run = partial(_run_slot_scene if kind in FAMILIES else _run_capacity_scene, kind, seed)
    complete = run()
    effects = {}
    for rule in rules:
        constant, value = (ABLATIONS | SLOT_ABLATIONS)[rule]
        with patch(f"trimtab_controller.decide.replicas.{constant}", value):
            without = run()
        effects[rule] = {
            "miss_points": 100.0 * (without.miss_ratio - complete.miss_ratio),
            "hours_%": 100.0 * (without.hours / complete.hours - 1.0),
            "starts": without.starts - complete.starts,
        }
    return effects


def main(argv: list[str]) -> int:
    """Print each rule's effect as a mean and its standard error, and return the exit code."""
    parser = make_parser("scaling-rules", __doc__, range(10))
    parser.add_argument("--slots", action="store_true", help="judge the rule for servers with slots")
    kinds, rules = (FAMILIES, SLOT_ABLATIONS) if "--slots" in argv else (KINDS, ABLATIONS)
    parser.add_argument("--kinds", nargs="+", choices=kinds, default=list(kinds))
    parser.add_argument("--rules", nargs="+", choices=rules, default=list(rules))
    options = parser.parse_args(argv)
    tasks = [(kind, seed, options.rules) for seed in select_seeds(options) for kind in options.kinds]
    if len(tasks) < 2:
        parser.error("the seeds and --kinds must give at least two scenes")
    scenes = list(run_all(_ablate, tasks, options))
    report = Report(f"what disabling a rule adds, over {len(scenes)} scenes")
    for rule in options.rules:
        columns = {name: [scene[rule][name] for scene in scenes] for name in scenes[0][rule]}
        report.row(rule=rule, **{name: _format_mean(values) for name, values in columns.items()})
    return report.finish()


def _format_mean(values: list[float]) -> str:
    """Format a mean with its standard error."""
    return f"{fmean(values):+.1f} ± {stdev(values) / sqrt(len(values)):.1f}"
