"""Count the failures of gateways that learn slots from refusals and share a delayed Redis, in random scenes."""

import argparse
from collections import Counter
from dataclasses import replace
from math import inf
from statistics import fmean, geometric_mean

from lab.simulations.runner import make_parser, run_all, select_seeds
from lab.simulations.slots.player import Outcome, play
from lab.simulations.slots.scenes import VARIANTS, SlotScene, draw_scene


def main(argv: list[str]) -> int:
    """Print each scene and a summary."""
    parser = make_parser("slots", __doc__)
    variants = "; ".join(f"{name}: {meaning}" for name, meaning in VARIANTS.items())
    parser.add_argument("--variant", choices=VARIANTS, default="steady", help=variants)
    parser.add_argument("--gateways", type=int, choices=range(1, 5), default=2)
    parser.add_argument("--stated", action="store_true", help="pass the true --slots, as a reference")
    options = parser.parse_args(argv)
    outcomes = []
    limits = Counter[str]()
    scenes = [_draw(seed, options) for seed in select_seeds(options)]
    for scene, outcome in zip(scenes, run_all(play, scenes, options), strict=True):
        outcomes.append(outcome)
        true_slots = scene.base.slots if scene.base.kind == "refuse" else inf
        limits.update(_judge_limit(slots, true_slots) for slots in outcome.learned_slots)
        print(_describe(scene, outcome), flush=True)
    failed = sum(each.failed for each in outcomes)
    requests = sum(each.requests for each in outcomes)
    print(
        f"failed {failed} of {requests} ({failed / requests:.1%}), worst scene {max(each.failed for each in outcomes)};"
        f" slowdown {geometric_mean(each.slowdown for each in outcomes):.2f};"
        f" utilisation {fmean(each.utilisation for each in outcomes):.0%};"
        f" learned slots: {', '.join(f'{count} {name}' for name, count in sorted(limits.items()))}"
    )
    return 0


def _draw(seed: int, options: argparse.Namespace) -> SlotScene:
    scene = draw_scene(seed, options.variant)
    return replace(scene, base=replace(scene.base, gateways=options.gateways, states_slots=options.stated))


def _judge_limit(learned_slots: float, true_slots: float) -> str:
    if learned_slots == true_slots:
        return "right"
    if learned_slots == inf:
        return "unknown"
    return "too low" if learned_slots < true_slots else "too high"


def _describe(scene: SlotScene, outcome: Outcome) -> str:
    base = scene.base
    return (
        f"{base.seed}: {base.servers} x {base.slots} slots, {base.refusal_status}, load {base.load:.0%},"
        f" Redis {1000 * scene.redis_seconds:.0f} ms: failed {outcome.failed}, slowdown {outcome.slowdown:.2f},"
        f" utilisation {outcome.utilisation:.0%}, learned {outcome.learned_slots}"
    )
