"""Compare ranks with separate servers, and mixed GPUs with the fast ones alone.

The gateway's own code runs in virtual time, so the results do not depend on the machine.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

from bench.llm_routing.workloads import WORKLOADS, Run, TracePaths, Workload
from bench.report import Report
from bench.simulated_gateway.fleets import Fleet, Result

LOADS_ON_FOUR = {"chats": (0.6, 2.0), "system-prompts": (4.0, 8.0), "agents": (20, 42)}
"""For each workload, a load that four servers can take, and one that they cannot."""

Play = Callable[..., Result]


def compare_ranks(report: Report, play: Play) -> None:
    for name in ("agents", "chats", "system-prompts"):
        separate = play(WORKLOADS[name])
        pods = replace(WORKLOADS[name], speeds=(1.0, 1.0), ranks=4)
        by_rank, by_pod = play(pods), play(pods, announces_ranks=False)
        report.row(
            scene=f"ranks, {name}",
            goodput_rps=by_rank.goodput_rps,
            reference=separate.goodput_rps,
            without=by_pod.goodput_rps,
        )
        ratio = by_rank.goodput_rps / separate.goodput_rps
        report.check(f"ranks, {name}: goodput beside eight servers", ratio, ">= 0.9", ratio >= 0.9)


def compare_speeds(report: Report, play: Play) -> None:
    for name, loads in LOADS_ON_FOUR.items():
        for load in loads:
            for has_admission in (True, False):
                workload = replace(WORKLOADS[name], load=load, speeds=(1.0,) * 4)
                if workload.has_agents:  # a few agents need longer for a steady mean
                    workload = replace(workload, seconds=1800.0, warm_up_share=1 / 3)
                fast = play(workload, has_admission=has_admission)
                mixed = play(replace(workload, speeds=(1.0, 1 / 3) * 4), has_admission=has_admission)
                scene = f"mixed GPUs, {name} at {load}{'' if has_admission else ', no admission'}"
                report.row(scene=scene, goodput_rps=mixed.goodput_rps, reference=fast.goodput_rps)
                is_met = mixed.goodput_rps >= 0.97 * fast.goodput_rps
                report.check(f"{scene}: goodput", mixed.goodput_rps, f">= 0.97 of {fast.goodput_rps:.3g}", is_met)


COMPARISONS = {"ranks": compare_ranks, "speeds": compare_speeds}


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench simulated-fleets", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=COMPARISONS, default=list(COMPARISONS))
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3], help="default: 1 2 3")
    parser.add_argument("--agents-trace", type=Path, metavar="FILE", help="default: synthetic")
    parser.add_argument("--chats-trace", type=Path, metavar="FILE", help="default: synthetic")
    arguments = parser.parse_args(argv)
    paths = TracePaths(arguments.agents_trace, arguments.chats_trace)

    def play(workload: Workload, **options: Any) -> Result:
        fleets = (Fleet(Run(workload, seed, paths), **options) for seed in arguments.seeds)
        results = [fleet.play() for fleet in fleets]
        return Result(*map(fmean, zip(*results, strict=True)))

    report = Report("ranks and mixed GPUs, in virtual time")
    for name in arguments.only:
        COMPARISONS[name](report, play)
    return report.finish()
