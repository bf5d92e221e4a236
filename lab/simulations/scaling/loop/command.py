"""Play random scenes through the gateway, the controller and a model of the HPA."""

from functools import partial

from lab.simulations.records import store
from lab.simulations.runner import is_single_scene, make_parser, run_all, select_seeds
from lab.simulations.scaling.loop.checks import check_all, check_slo
from lab.simulations.scaling.loop.player import play
from lab.simulations.scaling.loop.scenes import draw_scene


def main(argv: list[str]) -> int:
    """Print the failing scenes and the checks. Return 1 if a required check fails."""
    parser = make_parser("scaling", __doc__)
    parser.add_argument("--all", action="store_true", help="also print the scenes that pass")
    parser.add_argument("--exact-timers", action="store_true", help="do not slow the gateway's polling")
    parser.add_argument("--log", action="store_true", help="print the gateway's log")
    options = parser.parse_args(argv)
    scenes = [draw_scene(seed) for seed in select_seeds(options)]
    play_scene = partial(play, has_exact_timers=options.exact_timers)
    if is_single_scene(options):
        (outcome,) = store([play_scene(scenes[0], print)], options.out, options.reference)
        print(outcome.describe())
        return int(bool(outcome.faults))
    outcomes = []
    for outcome in run_all(play_scene, scenes, options):
        outcomes.append(outcome)
        if outcome.faults or options.all:
            print(outcome.describe(), flush=True)
    checks = check_all(outcomes)
    for check in checks:
        print("pass" if check.is_met else "FAIL", check.text)
    print("info", check_slo(outcomes, states_slots=False).text)
    return int(not all(check.is_met for check in checks))
