"""Check that admission control refuses no load that the fleet can serve.

The servers are H100-like engines (`FAST_PREFILL` in `scenes.py`). The results do not depend on the machine.
"""

from __future__ import annotations

import argparse
import sys
from statistics import fmean

from bench.report import Report
from bench.simulated_gateway.scenes import HOUR, SCENES, Scene
from bench.simulated_gateway.simulation import Result, Simulation


def mean_result(scene: Scene, seeds: list[int], *, has_admission: bool) -> Result:
    """Play a scene with each seed, and return the means."""
    results = [Simulation(scene, seed, has_admission=has_admission).play() for seed in seeds]
    return Result(*map(fmean, zip(*results, strict=True)))


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=[""], metavar="NAME", help="part of a scene's name; default: all")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3], help="default: 1 2 3")
    parser.add_argument("--hour", action="store_true", help="play only an hour of changing load, which takes minutes")
    arguments = parser.parse_args(argv)
    scenes = {name: scene for name, scene in SCENES.items() if any(part in name for part in arguments.names)}
    report = Report("admission control beside none, in virtual time")
    for name, scene in ({"after an hour": HOUR} if arguments.hour else scenes).items():
        admitted = mean_result(scene, arguments.seeds, has_admission=True)
        # Without admission control, an hour of overloads would build a queue that never ends.
        plain = None if arguments.hour else mean_result(scene, arguments.seeds, has_admission=False)
        report.row(
            scene=name,
            refused_pct=100 * admitted.refused,
            in_slo_pct=100 * admitted.within_slo,
            goodput_rps=admitted.goodput_rps,
            in_slo_pct_without=plain and 100 * plain.within_slo,
            goodput_rps_without=plain and plain.goodput_rps,
        )
        if scene.max_refused is not None:
            is_met = admitted.refused < scene.max_refused
            report.check(f"{name}: share refused", admitted.refused, f"< {scene.max_refused}", is_met)
        else:
            is_met = admitted.goodput_rps > plain.goodput_rps
            report.check(f"{name}: goodput", admitted.goodput_rps, f"> {plain.goodput_rps:.3g}, as without", is_met)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
