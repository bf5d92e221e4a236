"""The time for 600 stored jobs on random fleets that swap models, relative to one FIFO queue, in virtual time."""

from __future__ import annotations

import argparse
from statistics import geometric_mean

from bench.model_swaps.comparison import WORSE
from bench.model_swaps.contenders import measure, play_fifo, play_hash
from bench.model_swaps.workloads import HOLDS, Workload, draw_workload
from bench.report import Report
from lab.simulator.scripted import play_stored

MAX_RATIOS = {"one": 0.65, "two": 1.0, "all": 1.03}


def compare(workload: Workload) -> dict[str, float]:
    """Return each contender's time for a backlog, relative to that of FIFO."""
    fifo_seconds = measure(play_fifo(workload), workload).longest
    runs = {
        "slots stated": play_stored(*workload, [f"--slots={workload.fleet.spec.slots}"]),
        "no slots": play_stored(*workload),
        "hash": play_hash(workload),
    }
    return {name: measure(run, workload).longest / fifo_seconds for name, run in runs.items()}


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench model-backlogs", description=__doc__)
    parser.add_argument("--seeds", nargs=2, type=int, default=(1000, 1060), metavar=("FIRST", "END"))
    parser.add_argument("--holds", nargs="+", choices=HOLDS, default=list(HOLDS), help="the models on a server")
    parser.add_argument("--slots", type=int, default=1, help="the jobs that a server runs at once")
    options = parser.parse_args(argv)
    report = Report("geometric means of a backlog's time, relative to FIFO")
    for holds in options.holds:
        workloads = (draw_workload(seed, holds, slots=options.slots, is_backlog=True) for seed in range(*options.seeds))
        results = [compare(workload) for workload in workloads]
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
