"""Latency on random fleets that swap models, relative to one FIFO queue, in virtual time and from a cold start."""

from __future__ import annotations

import argparse
from functools import partial
from math import inf
from statistics import fmean, geometric_mean
from typing import NamedTuple

from bench.model_swaps.balancers import ByHash, Fifo, Gateway
from bench.model_swaps.scenes import HOLDS, draw_scene
from bench.report import Report
from trimtab.contract import Admission

CONTENDERS = {"slots stated": partial(Gateway, rules=Admission(slots=1)), "no slots": Gateway, "hash": ByHash}
MAX_RATIOS = {"one": 0.75, "two": 1.0, "all": 1.03}
WORSE = 1.1


class Latency(NamedTuple):
    mean: float
    p95: float
    longest: float


def measure(balancer: ByHash) -> Latency:
    """Play a scene. A refused request counts as infinitely late."""
    latencies = balancer.play().latencies
    seconds = sorted(latencies.get(call, inf) for call in balancer.scene.calls)
    return Latency(fmean(seconds), seconds[int(0.95 * len(seconds))], seconds[-1])


def compare(seed: int, holds: str) -> dict[str, Latency]:
    """Return each contender's latency relative to that of FIFO."""
    scene = draw_scene(seed, holds)
    fifo = measure(Fifo(scene))
    latencies = {name: measure(build(scene)) for name, build in CONTENDERS.items()}
    return {name: Latency(*(a / b for a, b in zip(each, fifo, strict=True))) for name, each in latencies.items()}


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench model-swaps", description=__doc__)
    parser.add_argument("--seeds", nargs=2, type=int, default=(1000, 1060), metavar=("FIRST", "END"))
    parser.add_argument(
        "--holds", nargs="+", choices=HOLDS, default=list(HOLDS), help="the models in a server's memory"
    )
    options = parser.parse_args(argv)
    report = Report("geometric means of the latency, relative to FIFO")
    for holds in options.holds:
        scenes = [compare(seed, holds) for seed in range(*options.seeds)]
        means = {
            name: Latency(*map(geometric_mean, zip(*(s[name] for s in scenes), strict=True))) for name in CONTENDERS
        }
        worse = {name: sum(max(s[name].mean, s[name].p95) > WORSE for s in scenes) for name in CONTENDERS}
        for name, mean in means.items():
            ahead = sum(scene[name].mean < scene["hash"].mean for scene in scenes)
            report.row(holds=holds, balancer=name, **mean._asdict(), worse_scenes=worse[name], ahead_of_hash=ahead)
        stated = means["slots stated"]
        ratio = max(stated.mean, stated.p95)
        report.check(f"{holds}: mean and p95", ratio, f"at most {MAX_RATIOS[holds]}", ratio <= MAX_RATIOS[holds])
        count = worse["slots stated"]
        report.check(f"{holds}: scenes over 10 % worse", count, "at most 5 %", 20 * count <= len(scenes))
        if holds == "one":
            kept = (1.0 - means["no slots"].mean) / (1.0 - stated.mean)
            report.check("one: the gain kept without stated slots", kept, "at least 0.5", 2 * kept >= 1)
    return report.finish()
