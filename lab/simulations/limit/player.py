"""Play a scene on the same requests under the controller, the configured limit, and the best fixed limit."""

from dataclasses import replace

from lab.simulations.limit.controller import Controller
from lab.simulations.limit.fleet import Fleet, hold_limit
from lab.simulations.limit.metrics import QUANTILE
from lab.simulations.limit.result import Result, measure
from lab.simulations.limit.scenes import LimitScene
from lab.simulations.limit.verdict import Outcome, is_judged_by_wait, speedup

CANDIDATES = (1, 1.5, 2, 3, 4, 5, 6, 8, 10, 12, 16, 20, 24, 32, 48, 64)
"""The fixed limits for each server among which the best is sought."""
SEARCH_REQUESTS = 2500
"""The length of each candidate's run. More finds the best more reliably, and costs CPU time."""
EQUAL_SHARE = 0.02
EQUAL_THROUGHPUT = 0.97
EQUAL_WAIT = 0.95
"""Results within these margins count as equal, so that the lowest limit wins."""


def play(scene: LimitScene, reference: Outcome | None = None) -> Outcome:
    """Play a scene. An earlier outcome of it saves the runs with fixed limits."""
    fleet = Fleet(scene)
    controller = Controller(fleet)
    controller.run()
    fixed = reference.fixed if reference else play_fixed(scene)
    best = reference.best if reference else _play_best(scene, fixed)
    return Outcome(scene, measure(fleet), fixed, best, controller.plans)


def play_fixed(scene: LimitScene) -> Result:
    """Play a scene with `perInstance` times the ready servers as its limit."""
    if not scene.max_replicas:
        return measure(hold_limit(scene, scene.per_instance))
    fleet = Fleet(scene)
    Controller(fleet, holds_limit=True).run()
    return measure(fleet)


def _play_best(scene: LimitScene, fixed: Result) -> Result:
    """Search the limits that the policy allows in short runs, and play the winner in full."""
    if scene.max_replicas:
        return fixed
    highest = max(4 * scene.slots, scene.per_instance) if scene.is_adaptive else scene.per_instance
    if scene.kind == "refuse":
        highest = min(highest, scene.slots)
    short = replace(scene, seconds=min(scene.seconds, SEARCH_REQUESTS / scene.capacity_rps), outage_seconds=0.0)
    candidates = {each for each in (*CANDIDATES, scene.per_instance) if each <= highest}
    winner = _choose(scene, {each: measure(hold_limit(short, each)) for each in candidates})
    if winner == scene.per_instance:
        return fixed
    finalists = {winner: measure(hold_limit(scene, winner)), scene.per_instance: fixed}
    return finalists[_choose(scene, finalists)]


def _choose(scene: LimitScene, results: dict[float, Result]) -> float:
    """Return the lowest limit with full speed, among those with the fewest failures that meet the SLO if any does."""
    fewest_failures = min(each.failed_share for each in results.values())
    sound = {limit: each for limit, each in results.items() if each.failed_share <= fewest_failures + EQUAL_SHARE}
    highest_share = max(each.slo_share for each in sound.values())
    if scene.states_slo and highest_share >= QUANTILE:
        sound = {limit: each for limit, each in sound.items() if each.slo_share >= QUANTILE}
    elif scene.sheds_load:
        sound = {limit: each for limit, each in sound.items() if each.slo_share >= highest_share - EQUAL_SHARE}
    margin = EQUAL_WAIT if is_judged_by_wait(scene) else EQUAL_THROUGHPUT
    return min(limit for limit in sound if all(speedup(scene, sound[limit], each) >= margin for each in sound.values()))
