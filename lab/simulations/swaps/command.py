"""Latency on random fleets that swap models, relative to one FIFO queue, in virtual time and from a cold start."""

from functools import partial
from statistics import geometric_mean

from lab.simulations.report import Report
from lab.simulations.runner import make_parser, run_all, select_seeds
from lab.simulations.swaps.contenders import (
    Latency,
    measure,
    play_fifo,
    play_gateway,
    play_hash,
    play_least_connections,
)
from lab.simulations.swaps.workloads import HOLDS, draw_workload

CONTENDERS = {
    "slots stated": partial(play_gateway, flags=["--slots=1"]),
    "no slots": play_gateway,
    "least connections": play_least_connections,
    "hash": play_hash,
}
MAX_RATIOS = {"one": 0.75, "two": 1.0, "all": 1.03}
WORSE = 1.1


def compare(seed: int, holds: str) -> dict[str, Latency]:
    """Return each contender's latency relative to that of FIFO."""
    workload = draw_workload(seed, holds)
    fifo = measure(play_fifo(workload), workload)
    latencies = {name: measure(play(workload), workload) for name, play in CONTENDERS.items()}
    return {name: Latency(*(a / b for a, b in zip(each, fifo, strict=True))) for name, each in latencies.items()}


def _compare_task(task: tuple[int, str]) -> dict[str, Latency]:
    return compare(*task)


def main(argv: list[str]) -> int:
    parser = make_parser("swaps", __doc__, range(1000, 1060))
    parser.add_argument(
        "--holds", nargs="+", choices=HOLDS, default=list(HOLDS), help="the models in a server's memory"
    )
    options = parser.parse_args(argv)
    tasks = [(seed, holds) for holds in options.holds for seed in select_seeds(options)]
    results = dict(zip(tasks, run_all(_compare_task, tasks, options), strict=True))
    report = Report("geometric means of the latency, relative to FIFO")
    for holds in options.holds:
        scenes = [results[seed, holds] for seed in select_seeds(options)]
        means = {
            name: Latency(*map(geometric_mean, zip(*(s[name] for s in scenes), strict=True))) for name in CONTENDERS
        }
        worse = {name: sum(max(s[name].mean, s[name].p95) > WORSE for s in scenes) for name in CONTENDERS}
        for name, mean in means.items():
            ahead = sum(scene[name].mean < scene["hash"].mean for scene in scenes)
            report.row(holds=holds, balancer=name, **mean._asdict(), worse_scenes=worse[name], ahead_of_hash=ahead)
        stated = means["slots stated"]
        ratio = max(stated.mean, stated.p95)
        report.check_average(
            f"{holds}: mean and p95",
            ratio,
            f"at most {MAX_RATIOS[holds]}",
            ratio <= MAX_RATIOS[holds],
            scenes=len(scenes),
        )
        count = worse["slots stated"]
        report.check_average(
            f"{holds}: scenes over 10 % worse", count, "at most 5 %", 20 * count <= len(scenes), scenes=len(scenes)
        )
        if holds == "one":
            kept = (1.0 - means["no slots"].mean) / (1.0 - stated.mean)
            report.check_average(
                "one: the gain kept without stated slots", kept, "at least 0.5", 2 * kept >= 1, scenes=len(scenes)
            )
    return report.finish()
