"""Compare the gateway's routing with least-request and the previous release on random scenes, in virtual time.

A seed determines a scene. Tune on one range of seeds, and report another.
"""

import json
import pickle
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from inspect import getfile
from itertools import chain
from math import exp, log, sqrt
from pathlib import Path
from statistics import fmean, geometric_mean, stdev
from typing import NamedTuple

from lab.gateway import environment_for
from lab.revisions import extract_previous_release
from lab.simulations.records import store
from lab.simulations.report import Report
from lab.simulations.routing import ordinary_scenes
from lab.simulations.routing.ordinary_player import GatewayPlayer, LeastRequestPlayer, OrdinaryScene
from lab.simulations.routing.player import GatewayFleet, LeastRequestFleet, Scene, Score
from lab.simulations.routing.scenes import GROUPS, draw_scene
from lab.simulations.runner import make_parser, map_in_processes, select_seeds

LEAST_REQUEST = "least-request"
GATEWAY = "gateway"
PREVIOUS = "previous"
TWO_GATEWAYS = "two gateways"
WITH_SLO = "with an SLO"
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
    traits: Sequence[str] = ()

    def latency_ratio(self, router: str) -> float:
        return self.scores[router].latency_seconds / self.scores[LEAST_REQUEST].latency_seconds

    def is_worse(self, router: str) -> bool:
        """Return whether a router does worse than least-request."""
        has_fewer_good = self.scores[router].good < self.scores[LEAST_REQUEST].good - GOOD_NOISE
        return has_fewer_good or self.latency_ratio(router) > 1 + LATENCY_NOISE


def play_in_checkout(source: Path, scenes: Sequence[Scene | OrdinaryScene]) -> list[Score]:
    """Return the scores of another source tree's gateway, from its copy of the module that defines the scenes."""
    name = Path(getfile(type(scenes[0]))).name
    player = source / "lab/simulations/routing" / name
    pickled = pickle.dumps([tuple(scene) for scene in scenes])
    process = subprocess.run(
        [sys.executable, player],
        input=pickled,
        stdout=subprocess.PIPE,
        env=environment_for(source),
        check=True,
        timeout=BATCH_TIMEOUT_SECONDS,
    )
    return [Score(*fields) for fields in json.loads(process.stdout)]


def play_near_capacity(seed: int) -> tuple[Scene, Comparison]:
    scene, group, load, mix = draw_scene(seed)
    scores = {LEAST_REQUEST: LeastRequestFleet(scene).score(), GATEWAY: GatewayFleet(scene).score()}
    return scene, Comparison(seed, group, f"load {load:.2f}, {scene.servers} x {scene.engine}, {mix}", scores)


def play_ordinary(seed: int) -> tuple[OrdinaryScene, Comparison]:
    scene, group, description = ordinary_scenes.draw_scene(seed)
    scores = {LEAST_REQUEST: LeastRequestPlayer(scene).score(), GATEWAY: GatewayPlayer(scene).score()}
    applies = {TWO_GATEWAYS: scene.gateways > 1, WITH_SLO: scene.slo is not None}
    return scene, Comparison(seed, group, description, scores, list(filter(applies.get, applies)))


def compare(previous: Path | None, seeds: Sequence[int], *, is_ordinary: bool) -> list[Comparison]:
    """Play the seeds' scenes through each router."""
    play = play_ordinary if is_ordinary else play_near_capacity
    scenes, results = zip(*map(play, seeds), strict=True)
    if previous is not None:
        for result, score in zip(results, play_in_checkout(previous, scenes), strict=True):
            result.scores[PREVIOUS] = score
    return list(results)


def print_scene(result: Comparison, *, is_verbose: bool) -> None:
    scores = [f"{name} {score.good:.1%} at {score.latency_seconds:.3g} s" for name, score in result.scores.items()]
    mark = " WORSE" if result.is_worse(GATEWAY) else ""
    print(f"seed {result.seed}{mark}: {result.group}", *result.traits, *scores, sep=", ", flush=True)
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


def check_good_requests(report: Report, results: Sequence[Comparison], other: str) -> None:
    gains = [100 * (result.scores[GATEWAY].good - result.scores[other].good) for result in results]
    gain = fmean(gains)
    limit = -estimate_noise(gains)
    report.check_average(f"points gained on {other}", gain, f">= {limit:.2f}", gain >= limit, scenes=len(results))


def check_latency(report: Report, results: Sequence[Comparison], other: str) -> None:
    log_ratios = [log(result.latency_ratio(GATEWAY) / result.latency_ratio(other)) for result in results]
    ratio = exp(fmean(log_ratios))
    limit = exp(estimate_noise(log_ratios))
    report.check_average(f"latency relative to {other}", ratio, f"<= {limit:.3f}", ratio <= limit, scenes=len(results))


def estimate_noise(values: Sequence[float]) -> float:
    """Return how far chance may move the mean of some values."""
    return NOISE_STANDARD_ERRORS * stdev(values) / sqrt(len(values))


def add_checks(report: Report, results: Sequence[Comparison], *, is_ordinary: bool) -> None:
    worse = fmean(result.is_worse(GATEWAY) for result in results)
    report.goal("share of scenes worse than least-request", worse, f"<= {MAX_WORSE_SHARE}", worse <= MAX_WORSE_SHARE)
    check = check_latency if is_ordinary else check_good_requests
    for other in (LEAST_REQUEST, PREVIOUS):
        if other in results[0].scores and len(results) > 1:
            check(report, results, other)


def main(argv: list[str]) -> int:
    parser = make_parser("routing", __doc__, range(100))
    parser.add_argument("--ordinary", action="store_true", help="light and medium load, judged by latency")
    parser.add_argument("--no-previous", action="store_true", help="skip the previous release, which needs Git history")
    parser.add_argument("--verbose", action="store_true", help="print each scene's fleet and traffic")
    options = parser.parse_args(argv)
    seeds = select_seeds(options)
    previous = None if options.no_previous else extract_previous_release()
    batches = [seeds[start : start + BATCH_SCENES] for start in range(0, len(seeds), BATCH_SCENES)]
    results = []
    compare_batch = partial(compare, previous, is_ordinary=options.ordinary)
    compared = chain.from_iterable(map_in_processes(compare_batch, batches, options.processes))
    for result in store(compared, options.out, options.reference):
        print_scene(result, is_verbose=options.verbose)
        results.append(result)
    report = Report("routing on random scenes; latency and worse are relative to least-request")
    add_rows(report, "all", results)
    groups = (*ordinary_scenes.WORKLOADS, TWO_GATEWAYS, WITH_SLO) if options.ordinary else GROUPS
    for group in groups:
        add_rows(report, group, [result for result in results if group in (result.group, *result.traits)])
    add_checks(report, results, is_ordinary=options.ordinary)
    return report.finish()
