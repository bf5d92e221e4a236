"""Compare the queue's concurrency limit with the configured limit held fixed, in random scenes."""

# ruff: noqa: T201 - a command that prints its results

from __future__ import annotations

import argparse
from collections import defaultdict
from statistics import fmean, median

from lab.process import LabError
from lab.simulator.limit.player import CLEAR_RATIO, Outcome, play
from lab.simulator.limit.scenes import draw_scene

COLUMNS = ("limit, SLO", "scenes", "ahead", "harmed", "silently", "median", "worst", "in SLO", "if fixed")
ROW = "{:<24}" + "{:>9}" * (len(COLUMNS) - 1)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Describe the command line."""
    parser.add_argument("first", type=int, help="a seed; without an end, its scene is shown tick by tick")
    parser.add_argument("end", type=int, nargs="?", help="exclusive")
    parser.add_argument("--all", action="store_true", help="also print the scenes that are not harmed")
    parser.set_defaults(log=False)


def run(options: argparse.Namespace) -> int:
    """Print the harmed scenes and a summary. Return 1 if a limit moved without an SLO or `adaptive`."""
    end = options.first + 1 if options.end is None else options.end
    if end <= options.first:
        raise LabError(f"no scene to play from seed {options.first} to {end}; widen the range")
    groups = defaultdict[str, list[Outcome]](list)
    for scene in map(draw_scene, range(options.first, end)):
        outcome = play(scene)
        mode = "adaptive" if scene.is_adaptive else "plain"
        groups[f"{mode}, {scene.slo}"].append(outcome)
        if options.end is None:
            for plan in outcome.plans:
                print(f"{plan.at:6.0f} s", plan.sentence())
        if outcome.is_harmed or options.all or options.end is None:
            print(outcome.describe(), flush=True)
    print(ROW.format(*COLUMNS))
    for name, outcomes in sorted(groups.items()):
        print(_summarize(name, outcomes))
    moved = sum(set(outcome.limits) != {outcome.scene.configured_limit} for outcome in groups["plain, unset"])
    print("FAIL" if moved else "pass", f"{moved} limits moved without an SLO or `adaptive`")
    return int(bool(moved))


def _summarize(name: str, outcomes: list[Outcome]) -> str:
    ratios = [outcome.ratio for outcome in outcomes]
    return ROW.format(
        name,
        len(outcomes),
        sum(ratio < 1.0 / CLEAR_RATIO for ratio in ratios),
        sum(outcome.is_harmed for outcome in outcomes),
        sum(outcome.is_harmed and not outcome.names_remedy for outcome in outcomes),
        f"{median(ratios):.2f}",
        f"{max(ratios):.2f}",
        f"{fmean(outcome.controlled.slo_share for outcome in outcomes):.0%}",
        f"{fmean(outcome.fixed.slo_share for outcome in outcomes):.0%}",
    )
