"""Compare the controller's concurrency limit with fixed ones, in random scenes."""

import argparse
from dataclasses import replace
from functools import partial
from pathlib import Path

from lab.process import LabError
from lab.simulations.limit.generator import FAMILIES, draw_scene
from lab.simulations.limit.player import play
from lab.simulations.limit.report import compare, summarize
from lab.simulations.limit.scenes import LimitScene
from lab.simulations.limit.timeline import EPOCH
from lab.simulations.limit.verdict import Outcome
from lab.simulations.runner import is_single_scene, make_parser, run_all, select_seeds


def main(argv: list[str]) -> int:
    """Print the harmed scenes and a summary. Return 1 if a limit moved without a cause, or rose unused."""
    parser = make_parser("limit", __doc__)
    parser.add_argument("--family", choices=FAMILIES, help="draw every seed from it; default: a mix without scaling")
    parser.add_argument("--longer", type=int, default=1, metavar="N", help="make each run N times as long")
    parser.add_argument("--all", action="store_true", help="also print the scenes that are not harmed")
    options = parser.parse_args(argv)
    if options.longer < 1:
        raise LabError("--longer must be at least 1")
    reference = _read(options.reference) if options.reference else {}
    outcomes = []
    scenes = [draw_scene(seed, options.family) for seed in select_seeds(options)]
    scenes = [replace(scene, seconds=options.longer * scene.seconds) for scene in scenes]
    if is_single_scene(options):
        options.processes = 1  # its plans cannot be pickled
    play_task = partial(_play_task, keeps_plans=is_single_scene(options))
    for outcome in run_all(play_task, [(scene, reference.get(scene)) for scene in scenes], options):
        _show(outcome, options)
        outcomes.append(outcome)
    print(*summarize(outcomes), sep="\n")
    if options.reference:
        print(*compare(outcomes, reference), sep="\n")
    moved = [each.scene.seed for each in outcomes if _moved_without_cause(each)]
    print("FAIL" if moved else "pass", f"{len(moved)} limits moved without an SLO, errors or `adaptive`", *moved)
    raised = [each.scene.seed for each in outcomes if each.controlled.needless_raises]
    print("FAIL" if raised else "pass", f"{len(raised)} limits were raised without having been reached", *raised)
    return int(bool(moved or raised))


def _play_task(task: tuple[LimitScene, Outcome | None], *, keeps_plans: bool) -> Outcome:
    outcome = play(*task)
    return outcome if keeps_plans else replace(outcome, plans=[])


def _show(outcome: Outcome, options: argparse.Namespace) -> None:
    if is_single_scene(options):
        for plan in outcome.plans:
            print(f"{plan.at - EPOCH:6.0f} s", plan.sentence())
    if outcome.harm or outcome.gains_dead_letters or options.all or is_single_scene(options):
        print(outcome.describe(), flush=True)


def _read(path: Path) -> dict[LimitScene, Outcome]:
    try:
        return {each.scene: each for each in map(Outcome.from_json, path.read_text(encoding="utf-8").splitlines())}
    except (ValueError, KeyError, TypeError) as error:
        raise LabError(f"{path} was not written by `limit --out`: {error}") from error


def _moved_without_cause(outcome: Outcome) -> bool:
    scene = outcome.scene
    has_errors = outcome.controlled.failed_share or scene.bad_share or scene.outage_seconds
    if scene.is_adaptive or scene.states_slo or has_errors:
        return False
    return bool(outcome.controlled.changes_per_hour(0.0, scene.seconds))
