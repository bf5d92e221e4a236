"""Judge whether the autoscaler stays stuck or runs away when several kinds of trouble come together."""

import argparse
from collections.abc import Sequence
from statistics import fmean

from lab.process import LabError
from lab.simulations.records import store
from lab.simulations.report import Cell, Report
from lab.simulations.runner import CONTROLLER_PATH, is_single_scene, make_parser, run_all, select_seeds
from lab.simulations.scaling.crossed.player import Outcome, play
from lab.simulations.scaling.crossed.reports import Finding
from lab.simulations.scaling.crossed.scenes import ADDED_KINDS, CrossedScene, draw_added_scene, draw_scene

LIMITS = {
    "stuck_%": ("scenes in which a fleet that needs replicas waits 6 minutes to grow, in %", 2.0),
    "without_dependency_%": ("stuck or runaway, in % of the scenes without a dependency", 8.0),
    "either_%": ("stuck or runaway, in % of all scenes", 16.0),
    "calm_hours": ("calm scenes: replica-hours against the need", 1.15),
    "false_verdicts_%": ("periods of five minutes with a false verdict on the SLO, in %", 5.0),
}
"""For a column of the table, the name of its check and its highest value."""
GOAL_PERCENT = 5.0
MIN_SCENES_TO_FAIL = 200
"""Among fewer scenes, a share of 2 % is mostly chance."""


def main(argv: list[str]) -> int:
    """Play the scenes of a range of seeds, or trace one. Return 1 if a check fails."""
    options = _parse(argv)
    tasks = _select_scenes(options)
    scenes = [scene for _, scene in tasks]
    if is_single_scene(options):
        traced = list(store(map(_trace, scenes), options.out, options.reference))
        return int(any(each.verdict.is_violation for each in traced))
    report = Report(f"crossed scenes, with {CONTROLLER_PATH}")
    by_kind: dict[str, list[Outcome]] = {}
    for (kind, _), outcome in zip(tasks, run_all(play, scenes, options), strict=True):
        by_kind.setdefault(kind, []).append(outcome)
        print(f"{kind:9} {outcome.describe()}", flush=True)
    for kind, outcomes in by_kind.items():
        if options.by_trait:
            _add_trait_rows(report, kind, outcomes)
        report.row(scenes=kind, **summarize(outcomes))
    if options.added is None and not options.only:
        add_checks(report, by_kind["crossed"])
    return report.finish()


def _parse(argv: list[str]) -> argparse.Namespace:
    parser = make_parser("scaling-crossed", __doc__, range(40))
    parser.add_argument("--added", nargs="*", choices=ADDED_KINDS, help="play these added kinds instead; default: all")
    parser.add_argument("--only", nargs="+", default=[], metavar="TRAIT", help="such as: pods blocking")
    parser.add_argument("--by-trait", action="store_true", help="add a row for each value of each dimension")
    return parser.parse_args(argv)


def _select_scenes(options: argparse.Namespace) -> list[tuple[str, CrossedScene]]:
    """Return each selected scene after its kind. Raise `LabError` if there is none."""
    seeds = select_seeds(options)
    if options.added is None:
        tasks = [("crossed", draw_scene(seed)) for seed in seeds]
    else:
        tasks = [(kind, draw_added_scene(kind, seed)) for kind in options.added or ADDED_KINDS for seed in seeds]
    selected = [(kind, scene) for kind, scene in tasks if set(options.only) <= set(scene.labels)]
    if not selected:
        raise LabError(f"no scene has the traits {' '.join(options.only)}; widen the range, or name fewer")
    return selected


def _trace(scene: CrossedScene) -> Outcome:
    print(scene)
    outcome = play(scene, print)
    print(outcome.describe())
    return outcome


def summarize(outcomes: Sequence[Outcome]) -> dict[str, Cell]:
    """Return the columns of a row. One for which no scene qualifies is None."""
    verdicts = [each.verdict for each in outcomes]
    without_dependency = [each.verdict for each in outcomes if not each.scene.has_dependency]
    calm_ratios = [each.verdict.hours_ratio for each in outcomes if each.scene.is_calm]
    findings = [finding for each in outcomes for finding in each.findings]
    return {
        "count": len(verdicts),
        "stuck_%": _percent([each.is_stuck for each in verdicts]),
        "runaway_%": _percent([each.is_runaway for each in verdicts]),
        "either_%": _percent([each.is_violation for each in verdicts]),
        "without_dependency_%": _percent([each.is_violation for each in without_dependency]),
        "overshoot_%": _percent([each.has_overshoot for each in verdicts]),
        "longest_wait_s": round(max(each.waited_seconds for each in verdicts)),
        "late_minutes": fmean(each.late_minutes for each in verdicts),
        "hours": fmean(each.hours_ratio for each in verdicts),
        "calm_hours": fmean(calm_ratios) if calm_ratios else None,
        "peak": max(each.peak_ratio for each in verdicts),
        "false_verdicts_%": _percent([each not in (Finding.RIGHT, Finding.UNKNOWN) for each in findings]),
        "unknown_verdicts_%": _percent([each is Finding.UNKNOWN for each in findings]),
    }


def _percent(flags: Sequence[bool]) -> float | None:
    return 100.0 * sum(flags) / len(flags) if flags else None


def _add_trait_rows(report: Report, kind: str, outcomes: Sequence[Outcome]) -> None:
    for _, label in sorted({entry for each in outcomes for entry in enumerate(each.scene.labels)}):
        report.row(scenes=f"{kind}: {label}", **summarize([each for each in outcomes if label in each.scene.labels]))


def add_checks(report: Report, outcomes: Sequence[Outcome]) -> None:
    """Compare the scenes with `LIMITS`. With few scenes, a miss is only an unmet goal."""
    summary = summarize(outcomes)
    record = report.check if len(outcomes) >= MIN_SCENES_TO_FAIL else report.goal
    for column, (name, limit) in LIMITS.items():
        value = summary[column]
        if isinstance(value, float):
            record(name, value, f"<= {limit:g}", value <= limit)
    either = summary["either_%"]
    assert isinstance(either, float)
    report.goal(LIMITS["either_%"][0], either, f"<= {GOAL_PERCENT:g}", either <= GOAL_PERCENT)
