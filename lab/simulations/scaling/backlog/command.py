"""Judge the autoscaler on the workers of a Redis list. Late tasks and hours are relative to KEDA's default."""

from collections.abc import Callable, Sequence
from functools import partial
from statistics import fmean, geometric_mean
from typing import NamedTuple

from lab.simulations.report import Report
from lab.simulations.runner import CONTROLLER_PATH, is_single_scene, make_parser, run_all, select_seeds
from lab.simulations.scaling.backlog.player import SCALERS, Run, play
from lab.simulations.scaling.backlog.scalers import HpaInputs, Trimtab
from lab.simulations.scaling.backlog.scenes import BacklogScene, draw_plain_scene, draw_scene
from lab.simulations.scaling.backlog.workers import WorkerFleet

BASELINE = "keda"
RUNAWAY_SECONDS = 900.0
"""A fleet that spends this long at its maximum has run away."""
MIN_MET_PERCENT = 78.0
GOAL_MET_PERCENT = 88.0
MAXIMA = {"late_ratio": 0.5, "hours_ratio": 0.6, "runaway_%": 6.0}
MIN_SCENES_TO_FAIL = 200
"""The variance between scenes is high, so a smaller sample often misses a limit by chance."""


class Outcome(NamedTuple):
    """A scene's runs, by scaler."""

    seed: int
    labels: tuple[str, ...]
    runs: dict[str, Run]

    def describe(self) -> str:
        """Return the scene's line in a report."""
        runs = (f"{name} {run.late_ratio:.1%} late, {run.hours:.1f} h" for name, run in self.runs.items())
        return f"{self.seed} {', '.join(self.labels)}: {' | '.join(runs)}"


def main(argv: list[str]) -> int:
    """Play the scenes of a range of seeds, or trace one. Return 1 if a check fails."""
    parser = make_parser("scaling-backlog", __doc__, range(28))
    parser.add_argument("--scalers", nargs="+", choices=SCALERS, default=["trimtab"], help=f"beside {BASELINE}")
    parser.add_argument("--by-trait", action="store_true", help="add rows for each load, broker and kind of target")
    parser.add_argument("--plain", action="store_true", help="no late acknowledgement, model load or lone batch")
    options = parser.parse_args(argv)
    draw = draw_plain_scene if options.plain else draw_scene
    if is_single_scene(options):
        _trace(draw(options.first))
        return 0
    report = Report(f"backlog scenes, with {CONTROLLER_PATH}")
    scalers = list(dict.fromkeys((*options.scalers, BASELINE)))
    outcomes = []
    for outcome in run_all(partial(_play_all, draw=draw, scalers=scalers), select_seeds(options), options):
        print(outcome.describe(), flush=True)
        outcomes.append(outcome)
    traits = sorted({trait for each in outcomes for trait in enumerate(each.labels)}) if options.by_trait else []
    groups = {label: [each for each in outcomes if label in each.labels] for _, label in traits} | {"all": outcomes}
    for label, group in groups.items():
        for scaler in scalers:
            report.row(scenes=label, count=len(group), scaler=scaler, **summarize(group, scaler))
    if "trimtab" in scalers:
        _add_checks(report, outcomes)
    return report.finish()


def _play_all(seed: int, draw: Callable[[int], BacklogScene], scalers: Sequence[str]) -> Outcome:
    scene = draw(seed)
    return Outcome(seed, scene.labels, {name: SCALERS[name](scene) for name in scalers})


def _trace(scene: BacklogScene) -> None:
    trimtab = Trimtab(scene)
    print(*scene.labels, f"target {scene.target_seconds} s", f"startup {scene.startup_seconds:.0f} s", sep=", ")

    def scale_and_print(fleet: WorkerFleet) -> HpaInputs:
        inputs = trimtab(fleet)
        for change in () if trimtab.plan is None else trimtab.plan.changes:
            print(f"{fleet.now:5.0f} s, {fleet.late} late: {change.before} -> {change.after}, {change.reason}")
        return inputs

    print(play(scene, scale_and_print))


def summarize(outcomes: Sequence[Outcome], scaler: str) -> dict[str, float]:
    """Return the columns of a scaler's row. The hours are the geometric mean of the scenes' ratios."""
    runs = [each.runs[scaler] for each in outcomes]
    baseline = [each.runs[BASELINE] for each in outcomes]
    late_ratio = fmean(run.late_ratio for run in runs)
    baseline_late_ratio = fmean(run.late_ratio for run in baseline)
    columns = {"met_%": 100.0 * fmean(run.meets_slo for run in runs), "late_%": 100.0 * late_ratio}
    if baseline_late_ratio:
        columns["late_ratio"] = late_ratio / baseline_late_ratio
    return columns | {
        "hours_ratio": geometric_mean(run.hours / other.hours for run, other in zip(runs, baseline, strict=True)),
        "runaway_%": 100.0 * fmean(run.seconds_at_maximum >= RUNAWAY_SECONDS for run in runs),
    }


def _add_checks(report: Report, outcomes: Sequence[Outcome]) -> None:
    """Compare Trimtab's row with the limits. With few scenes, a miss is only an unmet goal."""
    summary = summarize(outcomes, "trimtab")
    record = report.check if len(outcomes) >= MIN_SCENES_TO_FAIL else report.goal
    met_percent = summary["met_%"]
    record("met_%", met_percent, f">= {MIN_MET_PERCENT:g}", met_percent >= MIN_MET_PERCENT)
    for column, limit in MAXIMA.items():
        if column in summary:
            record(column, summary[column], f"<= {limit:g}", summary[column] <= limit)
    report.goal("met_%", met_percent, f">= {GOAL_MET_PERCENT:g}", met_percent >= GOAL_MET_PERCENT)
