"""What a worker's backoff saves and costs in random outages and among bad requests, beside its absence."""

import logging
from collections.abc import Callable
from dataclasses import replace
from random import Random
from statistics import median, quantiles

from lab.simulations.queue.simulation import Result, Scene, simulate
from lab.simulations.report import Report
from lab.simulations.runner import make_parser, run_all, select_seeds


def draw_healthy(random: Random) -> Scene:
    """Draw workers and good requests, which arrive at once or at half of the workers' capacity."""
    workers, threads = random.choice([1, 1, 2, 4]), random.choice([1, 1, 4, 16])
    job_seconds = random.choice([0.02, 0.2, 2, 10])
    gap = random.choice([0, 0, 2 * job_seconds / workers / threads])
    requests = [(number * gap, True) for number in range(random.choice([3, 10, 50, 300]))]
    failure_seconds = min(job_seconds, random.choice([0.001, 0.005, 0.05, 0.5]))
    return Scene(requests, workers, threads, 0, job_seconds, failure_seconds, refused=random.random() < 0.5)


def add_outage(scene: Scene, random: Random) -> Scene:
    start = random.uniform(0, len(scene.requests) * scene.job_seconds / scene.workers / scene.threads / 2)
    return replace(scene, outages=[(start, start + random.choice([5, 20, 120]))])


def spoil_one(scene: Scene, random: Random) -> Scene:
    bad = random.randrange(len(scene.requests))
    return replace(scene, requests=[(at, number != bad) for number, (at, _) in enumerate(scene.requests)])


FAULTS: dict[str, Callable[[Scene, Random], Scene]] = {
    "outage": add_outage,
    "crash loop": lambda scene, _: replace(scene, outages=[(at + 5, at + 25) for at in range(0, 200, 25)]),
    "broken worker": lambda scene, _: replace(scene, workers=scene.workers + 1, broken=1),
    "one bad request": spoil_one,
    "10 % bad": lambda scene, random: replace(
        scene, requests=[(at, random.random() > 0.1) for at, _ in scene.requests]
    ),
    "bad head": lambda scene, random: replace(
        scene, requests=[*[(0.0, False)] * random.choice([5, 20, 100]), *scene.requests]
    ),
}


def count_lost(scene: Scene, result: Result) -> int:
    """Return the good requests that became dead letters."""
    return sum(scene.requests[index][1] for index in result.dead_at)


def _play(task: tuple[str, int]) -> tuple[Scene, Result, Result]:
    """Return a scene, and its results with the backoff and without it."""
    fault, seed = task
    random = Random(seed)
    scene = FAULTS[fault](draw_healthy(random), random)
    return scene, simulate(scene, seed=seed), simulate(scene, 0, seed)


def main(argv: list[str]) -> int:
    parser = make_parser("queue", __doc__, range(1000, 1100))
    options = parser.parse_args(argv)
    seeds = select_seeds(options)
    if len(seeds) < 2:
        parser.error("name a range of at least two seeds")
    logging.disable()
    report = Report("queue")
    tasks = [(name, seed) for name in FAULTS for seed in seeds]
    results = dict(zip(tasks, run_all(_play, tasks, options), strict=True))
    for name in FAULTS:
        runs = [results[name, seed] for seed in seeds]
        lost = sum(count_lost(scene, ours) for scene, ours, _ in runs)
        lost_without = sum(count_lost(scene, without) for scene, _, without in runs)
        good = sum(is_good for scene, _, _ in runs for _, is_good in scene.requests)
        delays = {}
        for kind, field in (("done", "done_at"), ("dead", "dead_at")) if not lost_without else ():
            later = [
                max(getattr(ours, field).values(), default=0) - max(getattr(without, field).values(), default=0)
                for _, ours, without in runs
            ]
            delays |= {f"{kind}_later_s": median(later), f"{kind}_later_p90_s": quantiles(later, n=10)[-1]}
        report.row(fault=name, good=good, lost=lost, lost_without=lost_without, **delays)
        report.check(f"{name}: share of the good requests that is lost", lost / good, "<= 0.01", lost <= good / 100)
    return report.finish()
