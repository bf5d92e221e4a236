"""Compare the gateway's routing with least-request and the previous release on random scenes, in virtual time.

A seed determines a scene. Tune on one range of seeds, and report another.
"""

from __future__ import annotations

import json
import pickle
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from itertools import chain
from math import sqrt
from pathlib import Path
from statistics import fmean, geometric_mean, stdev
from typing import NamedTuple

from bench.llm_routing.routers import extract_previous_release
from bench.random_routing import player
from bench.random_routing.player import GatewayFleet, LeastRequestFleet, Scene, Score
from bench.random_routing.scenes import GROUPS, draw_scene
from bench.report import Report
from bench.scaling.runner import make_parser, run_all
from lab.gateway import environment_for

LEAST_REQUEST = "least-request"
GATEWAY = "gateway"
PREVIOUS = "previous"
GOOD_NOISE = 0.02
LATENCY_NOISE = 0.05
"""A scene counts as worse if its share of good requests or its relative mean latency is worse by more than these."""
MAX_WORSE_SHARE = 0.05
NOISE_STANDARD_ERRORS = 2.0
"""A mean loss beyond this many standard errors is a regression. Fewer take more noise for one."""
BATCH_SCENES = 10
"""The scenes that one process of the previous release plays. Fewer spend more time on its imports."""
BATCH_TIMEOUT_SECONDS = 600.0


class Comparison(NamedTuple):
    """The scores in one scene, by router."""

    seed: int
    group: str
    description: str
    scores: dict[str, Score]

    def latency_ratio(self, router: str) -> float:
        return self.scores[router].latency_seconds / self.scores[LEAST_REQUEST].latency_seconds

    def is_worse(self, router: str) -> bool:
        """Return whether a router does worse than least-request."""
        has_fewer_good = self.scores[router].good < self.scores[LEAST_REQUEST].good - GOOD_NOISE
        return has_fewer_good or self.latency_ratio(router) > 1 + LATENCY_NOISE


def play_in_checkout(source: Path, scenes: Sequence[Scene]) -> list[Score]:
    """Return the scores of another source tree's gateway."""
    process = subprocess.run(
        [sys.executable, player.__file__],
        input=pickle.dumps([tuple(scene) for scene in scenes]),
        stdout=subprocess.PIPE,
        env=environment_for(source),
        check=True,
        timeout=BATCH_TIMEOUT_SECONDS,
    )
    return [Score(*fields) for fields in json.loads(process.stdout)]


def compare(previous: Path | None, seeds: Sequence[int]) -> list[Comparison]:
    """Play the seeds' scenes through each router."""
    drawn = [draw_scene(seed) for seed in seeds]
    results = []
    for scene, group, load, mix in drawn:
        scores = {LEAST_REQUEST: LeastRequestFleet(scene).score(), GATEWAY: GatewayFleet(scene).score()}
        description = f"load {load:.2f}, {scene.servers} x {scene.engine}, {mix}"
        results.append(Comparison(scene.seed, group, description, scores))
    if previous is not None:
        for result, score in zip(results, play_in_checkout(previous, [each.scene for each in drawn]), strict=True):
            result.scores[PREVIOUS] = score
    return results


def print_scene(result: Comparison, *, is_verbose: bool) -> None:
    scores = [f"{name} {score.good:.1%} at {score.latency_seconds:.3g} s" for name, score in result.scores.items()]
    mark = " WORSE" if result.is_worse(GATEWAY) else ""
    print(f"seed {result.seed}{mark}: {result.group}", *scores, sep=", ", flush=True)
    if is_verbose:
        print(f"  {result.description}")


def add_rows(report: Report, name: str, results: Sequence[Comparison]) -> None:
    """Add each router's means over some scenes, if there are any."""
    for router in results[0].scores if results else ():
        report.row(
            scenes=name,
            count=len(results),
            router=router,
            good_pct=100 * fmean(result.scores[router].good for result in results),
            stalled_pct=100 * fmean(result.scores[router].stalled for result in results),
            latency=geometric_mean(result.latency_ratio(router) for result in results),
            worse=sum(result.is_worse(router) for result in results),
        )


def add_checks(report: Report, results: Sequence[Comparison]) -> None:
    worse = fmean(result.is_worse(GATEWAY) for result in results)
    report.goal("share of scenes worse than least-request", worse, f"<= {MAX_WORSE_SHARE}", worse <= MAX_WORSE_SHARE)
    for other in (LEAST_REQUEST, PREVIOUS):
        if other in results[0].scores and len(results) > 1:
            gains = [100 * (result.scores[GATEWAY].good - result.scores[other].good) for result in results]
            noise = NOISE_STANDARD_ERRORS * stdev(gains) / sqrt(len(gains))
            report.check_average(
                f"points gained on {other}",
                fmean(gains),
                f">= {-noise:.2f}",
                fmean(gains) >= -noise,
                scenes=len(results),
            )


def main(argv: list[str]) -> int:
    parser = make_parser("random-routing", __doc__)
    parser.add_argument("--seeds", type=int, nargs=2, default=(0, 100), metavar=("FIRST", "END"), help="default: 0 100")
    parser.add_argument("--no-previous", action="store_true", help="skip the previous release, which needs Git history")
    parser.add_argument("--verbose", action="store_true", help="print each scene's fleet and traffic")
    options = parser.parse_args(argv)
    seeds = range(*options.seeds)
    if not seeds:
        parser.error("--seeds selects no scene; END is excluded")
    previous = None if options.no_previous else extract_previous_release()
    batches = [seeds[start : start + BATCH_SCENES] for start in range(0, len(seeds), BATCH_SCENES)]
    results = []
    for result in chain.from_iterable(run_all(partial(compare, previous), batches, options.processes)):
        print_scene(result, is_verbose=options.verbose)
        results.append(result)
    report = Report("routing on random scenes; latency and worse are relative to least-request")
    add_rows(report, "all", results)
    for group in GROUPS:
        add_rows(report, group, [result for result in results if result.group == group])
    add_checks(report, results)
    return report.finish()
