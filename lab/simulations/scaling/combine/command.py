"""Compare the replica-hours and the SLO of autoscaled fleets with and without `routing.combine`."""

from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from lab.simulations.report import Report
from lab.simulations.runner import CONTROLLER_PATH, make_parser, run_all, select_seeds
from lab.simulations.scaling.combine.player import play
from lab.simulations.scaling.combine.scenes import KINDS, draw
from lab.simulations.scaling.service import ALLOWED_VIOLATION_RATIO

MAX_HOURS_RATIO = 1.1
MAX_FURTHER_MISSES = 2
QUERIES_HOURS_GOAL = 0.6


class Outcome(NamedTuple):
    """One scene: its hours with combining relative to those without, and the shares of late requests."""

    seed: int
    kind: str
    hours_ratio: float
    late_alone: float
    late_combined: float


def compare(seed: int) -> Outcome:
    """Play a scene with and without combining."""
    scene = draw(seed)
    alone = play(scene, combines=False)
    combined = play(scene, combines=True)
    return Outcome(seed, scene.kind, combined.hours / alone.hours, alone.miss_ratio, combined.miss_ratio)


def main(argv: list[str]) -> int:
    """Play the scenes of a range of seeds. Return 1 if a check fails."""
    options = make_parser("scaling-combine", __doc__, range(7000, 7042)).parse_args(argv)
    report = Report(f"combined requests, with {CONTROLLER_PATH}")
    outcomes = []
    for each in run_all(compare, select_seeds(options), options):
        outcomes.append(each)
        late = f"{each.late_alone:.1%} alone, {each.late_combined:.1%} combined"
        print(f"{each.seed} {each.kind:9} hours {each.hours_ratio:.2f}, late {late}", flush=True)
    for kind in KINDS:
        if of_kind := [each for each in outcomes if each.kind == kind]:
            _add_row(report, kind, of_kind)
    worst = max(each.hours_ratio for each in outcomes)
    report.check("highest ratio of hours", worst, f"<= {MAX_HOURS_RATIO}", worst <= MAX_HOURS_RATIO)
    further = sum(each.late_alone <= ALLOWED_VIOLATION_RATIO < each.late_combined for each in outcomes)
    report.check(
        "scenes that miss the SLO only if combined", further, f"<= {MAX_FURTHER_MISSES}", further <= MAX_FURTHER_MISSES
    )
    if ratios := [each.hours_ratio for each in outcomes if each.kind == "queries"]:
        report.goal(
            "hours with queries", fmean(ratios), f"<= {QUERIES_HOURS_GOAL}", fmean(ratios) <= QUERIES_HOURS_GOAL
        )
    return report.finish()


def _add_row(report: Report, kind: str, outcomes: Sequence[Outcome]) -> None:
    report.row(
        traffic=kind,
        scenes=len(outcomes),
        hours=fmean(each.hours_ratio for each in outcomes),
        highest_hours=max(each.hours_ratio for each in outcomes),
        missed_alone=sum(each.late_alone > ALLOWED_VIOLATION_RATIO for each in outcomes),
        missed_combined=sum(each.late_combined > ALLOWED_VIOLATION_RATIO for each in outcomes),
    )
