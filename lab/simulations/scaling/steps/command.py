"""Judge how the autoscaler answers a step of the load on FastAPI servers, and what it spends on false alarms."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean, median

from lab.process import LabError
from lab.simulations.report import Cell, Report
from lab.simulations.runner import CONTROLLER_PATH, is_single_scene, make_parser, run_all, select_seeds
from lab.simulations.scaling.steps.player import Outcome, play
from lab.simulations.scaling.steps.scenes import Event, ServerKind, draw_scene

THREADED_STEPS = "threaded steps"
MAX_MEDIAN_PEAK = 1.5


def main(argv: list[str]) -> int:
    """Play the scenes of a range of seeds, or trace one. Return 1 if a check fails."""
    parser = make_parser("scaling-steps", __doc__, range(20))
    parser.add_argument("--pooled-page", action="store_true", help="/metrics waits for one of the servers' threads")
    parser.add_argument("--only", nargs="+", default=[], metavar="TRAIT", help="such as: step lock")
    parser.add_argument("--by-trait", action="store_true", help="add a row for each trait of the threaded steps")
    options = parser.parse_args(argv)
    drawn = (replace(draw_scene(seed), is_page_pooled=options.pooled_page) for seed in select_seeds(options))
    scenes = [scene for scene in drawn if set(options.only) <= set(scene.labels)]
    if not scenes:
        raise LabError(f"no scene has the traits {' '.join(options.only)}; widen the range, or name fewer")
    if is_single_scene(options):
        print(scenes[0])
        print(play(scenes[0], print).describe())
        return 0
    reference = _read(options.reference) if options.reference else {}
    report = Report(f"step scenes, with {CONTROLLER_PATH}")
    outcomes = []
    for outcome in run_all(play, scenes, options):
        print(outcome.describe(), flush=True)
        outcomes.append(outcome)
    groups = dict(_group(outcomes, by_trait=options.by_trait))
    for name, group in groups.items():
        report.row(scenes=name, **_summarize(group), **_compare(group, reference))
    stuck = sum(each.is_stuck for each in outcomes)
    report.check("scenes that end stuck", stuck, "= 0", not stuck)
    if (steps := groups.get(THREADED_STEPS)) and not options.pooled_page:
        peak = median(each.peak for each in steps)
        name = "threaded steps: median peak against the need"
        report.check_average(name, peak, f"<= {MAX_MEDIAN_PEAK}", peak <= MAX_MEDIAN_PEAK, scenes=len(steps))
    return report.finish()


def _group(outcomes: Sequence[Outcome], *, by_trait: bool) -> Iterator[tuple[str, list[Outcome]]]:
    """Yield the name and the outcomes of each row that has any."""
    steps = [each for each in outcomes if Event.STEP in each.labels]
    threaded = [each for each in steps if ServerKind.BLOCKING not in each.labels]
    groups = {THREADED_STEPS: threaded, "blocking steps": [each for each in steps if each not in threaded]}
    groups |= {event: [each for each in outcomes if event in each.labels] for event in Event if event is not Event.STEP}
    if by_trait:
        for _, label in sorted({trait for each in threaded for trait in enumerate(each.labels[1:])}):
            groups[f"{THREADED_STEPS}: {label}"] = [each for each in threaded if label in each.labels]
    return ((name, group) for name, group in groups.items() if group)


def _summarize(outcomes: Sequence[Outcome]) -> dict[str, Cell]:
    return {
        "count": len(outcomes),
        "late_%": fmean(each.late_percent for each in outcomes),
        "late_minutes": fmean(each.late_minutes for each in outcomes),
        "median_peak": median(each.peak for each in outcomes),
        "highest_peak": max(each.peak for each in outcomes),
        "hours": fmean(each.hours for each in outcomes),
    }


def _compare(outcomes: Sequence[Outcome], reference: Mapping[int, Outcome]) -> dict[str, Cell]:
    """Return the late requests and the hours as multiples of the reference's, over the scenes that both have."""
    pairs = [(each, reference[each.seed]) for each in outcomes if each.seed in reference]
    if not pairs:
        return {}
    late_before = sum(before.late_percent for _, before in pairs)
    return {
        "late_ratio": sum(after.late_percent for after, _ in pairs) / late_before if late_before else None,
        "hours_ratio": sum(after.hours for after, _ in pairs) / sum(before.hours for _, before in pairs),
    }


def _read(path: Path) -> dict[int, Outcome]:
    try:
        outcomes = [Outcome(**json.loads(line)) for line in path.read_text(encoding="utf-8").splitlines()]
    except (ValueError, TypeError) as error:
        raise LabError(f"{path} was not written by `scaling-steps --out`: {error}") from error
    return {each.seed: each for each in outcomes}
