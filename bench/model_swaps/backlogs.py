"""The time for 600 stored jobs on random fleets that swap models, relative to one FIFO queue, in virtual time."""

from __future__ import annotations

import argparse
from dataclasses import replace
from statistics import geometric_mean

from bench.model_swaps.balancers import ByHash, Fifo
from bench.model_swaps.comparison import WORSE, measure
from bench.model_swaps.scenes import HOLDS, Scene, draw_scene
from bench.model_swaps.stored_jobs import StoredJobs
from bench.report import Report
from trimtab.contract import Admission

MAX_RATIOS = {"one": 0.65, "two": 1.0, "all": 1.03}


def compare(scene: Scene) -> dict[str, float]:
    """Return each contender's time for a backlog, relative to that of FIFO."""
    fifo_seconds = measure(Fifo(scene)).longest
    contenders = {
        "slots stated": StoredJobs(scene, Admission(slots=scene.slots)),
        "no slots": StoredJobs(scene),
        "hash": ByHash(scene),
    }
    return {name: measure(balancer).longest / fifo_seconds for name, balancer in contenders.items()}


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench model-backlogs", description=__doc__)
    parser.add_argument("--seeds", nargs=2, type=int, default=(1000, 1060), metavar=("FIRST", "END"))
    parser.add_argument("--holds", nargs="+", choices=HOLDS, default=list(HOLDS), help="the models on a server")
    parser.add_argument("--slots", type=int, default=1, help="the jobs that a server runs at once")
    options = parser.parse_args(argv)
    report = Report("geometric means of a backlog's time, relative to FIFO")
    for holds in options.holds:
        scenes = (draw_scene(seed, holds, is_backlog=True) for seed in range(*options.seeds))
        results = [compare(replace(scene, slots=options.slots)) for scene in scenes]
        ratios = {name: [result[name] for result in results] for name in results[0]}
        means = {name: geometric_mean(each) for name, each in ratios.items()}
        worse = {name: sum(ratio > WORSE for ratio in each) for name, each in ratios.items()}
        for name, mean in means.items():
            report.row(holds=holds, balancer=name, time=mean, worst=max(ratios[name]), worse_scenes=worse[name])
        stated = means["slots stated"]
        report.check(f"{holds}: time", stated, f"at most {MAX_RATIOS[holds]}", stated <= MAX_RATIOS[holds])
        count = worse["slots stated"]
        report.check(f"{holds}: scenes over 10 % worse", count, "at most 5 %", 20 * count <= len(results))
        if holds == "one":
            kept = (1.0 - means["no slots"]) / (1.0 - stated)
            report.check("one: the gain kept without stated slots", kept, "at least 0.5", 2 * kept >= 1)
    return report.finish()
