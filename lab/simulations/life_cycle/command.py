"""Check sleep, wake, pauses and uninstall in random life cycles, under an HPA or KEDA."""

from collections import Counter
from dataclasses import replace
from functools import partial

from lab.simulations.life_cycle.player import Outcome, play
from lab.simulations.life_cycle.scenes import draw_scene
from lab.simulations.runner import is_single_scene, make_parser, run_all, select_seeds


def _play_seed(seed: int, *, is_shown: bool) -> Outcome:
    return play(draw_scene(seed), print if is_shown else None)


def main(argv: list[str]) -> int:
    """Print each violation and a summary. Return 1 if there is any."""
    options = make_parser("life-cycle", __doc__).parse_args(argv)
    outcomes = []
    for outcome in run_all(partial(_play_seed, is_shown=is_single_scene(options)), select_seeds(options), options):
        outcomes.append(outcome)
        if outcome.violations:
            print(_describe(outcome), flush=True)
    kinds = Counter(kind for outcome in outcomes for kind in outcome.violations)
    sleeps = sum(outcome.sleeps for outcome in outcomes)
    wakes = sum(outcome.wakes for outcome in outcomes)
    grown = sum(outcome.peak_replicas > 1 for outcome in outcomes)
    print(f"{len(outcomes)} scenes with {sleeps} sleeps and {wakes} wakes; {grown} had several replicas")
    print("FAIL" if kinds else "pass", f"{kinds.total()} violations", *(f"{kind}: {n}" for kind, n in kinds.items()))
    return int(bool(kinds))


def _describe(outcome: Outcome) -> str:
    violations = "; ".join(f"{kind}: {description}" for kind, description in outcome.violations.items())
    return f"{violations}; {replace(outcome.scene, events=())}"
