"""Judge the autoscaler over whole simulated days, beside a fixed fleet and models of an HPA and KEDA.

Every scaler of a day gets the same requests and the same load balancer. `fixed` and `keda-tuned` are chosen in
hindsight, for the fewest replica-hours within the SLO. `fixed-equal` and `keda-equal` may miss only as much as Trimtab.
"""

import argparse
from collections.abc import Mapping, Sequence
from itertools import product
from math import ceil, isfinite
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

from lab.simulations.arguments import positive
from lab.simulations.report import Cell, Report
from lab.simulations.runner import (
    CONTROLLER_PATH,
    make_parser,
    run_all,
    select_seeds,
)
from lab.simulations.scaling.days.chart import LINES, draw_day
from lab.simulations.scaling.days.scalers import SCALERS, Run
from lab.simulations.scaling.days.scenes import (
    CONSTANT,
    CONSTANT_DAY,
    DAY_FORMAT,
    DEFAULT_DAYS,
    KINDS,
    Day,
    Route,
    build_previous_scene,
    build_scene,
    parse_day,
)
from lab.simulations.scaling.days.simulation import SIMULATIONS
from lab.simulations.scaling.scene import HOUR, Result, Scene
from lab.simulations.scaling.service import ALLOWED_VIOLATION_RATIO, SYNC_SECONDS

BASELINES = ("fixed", "keda-tuned", "fixed-equal", "keda-equal")
SUMMARIES = {
    "real days": (Route.DIRECT, Route.GATEWAY),
    "gateway days": (Route.GATEWAY,),
    "admission days": (Route.ADMISSION,),
}
"""The routes of each summary. The admission days repeat the gateway days, so they are not among the real days."""
GOAL_HOURS_RATIO = 1.05
MAX_STARTS_PER_DAY = 45
GOAL_STARTS_PER_DAY = 12

type Runs = Mapping[str, Run]
"""One day's runs, by scaler."""


class _Task(NamedTuple):
    day: Day
    scene: Scene
    scalers: Sequence[str]
    previous_scene: Scene | None = None


def _run_task(task: _Task) -> Runs:
    simulation = SIMULATIONS[task.day.route](task.scene, KINDS[task.day.kind], task.previous_scene)
    return {name: SCALERS[name](simulation) for name in task.scalers}


def worst_hour_miss_ratio(result: Result) -> float:
    """Return the highest miss ratio of any clock hour."""
    hours = ceil(len(result.replicas) * SYNC_SECONDS / HOUR)
    return max(result.between(hour * HOUR, (hour + 1) * HOUR).miss_ratio for hour in range(hours))


def _hours_ratio(days: Sequence[Runs], scaler: str, baseline: str) -> float | None:
    """Return a scaler's total hours relative to a baseline's; None unless that ran and met the SLO on every day."""
    if not all(baseline in runs and runs[baseline].result.miss_ratio <= ALLOWED_VIOLATION_RATIO for runs in days):
        return None
    return sum(runs[scaler].result.hours for runs in days) / sum(runs[baseline].result.hours for runs in days)


def _median_hours_ratio(days: Sequence[Runs], scaler: str, baseline: str) -> float | None:
    """Return the median of the days' own ratios, in which a large fleet weighs no more than a small one."""
    if _hours_ratio(days, scaler, baseline) is None:
        return None
    return median(runs[scaler].result.hours / runs[baseline].result.hours for runs in days)


def _summarize(days: Sequence[Runs], scaler: str) -> dict[str, Cell]:
    results = [runs[scaler].result for runs in days]
    return {
        "scaler": scaler,
        "hours": f"{sum(result.hours for result in results):.1f}",
        "miss_%": f"{100.0 * fmean(result.miss_ratio for result in results):.1f}",
        "worst_hour_%": f"{100.0 * max(map(worst_hour_miss_ratio, results)):.1f}",
        "starts": sum(result.starts for result in results),
        **{f"hours/{baseline}": _hours_ratio(days, scaler, baseline) for baseline in BASELINES},
    }


def _select_real_days(played: Sequence[tuple[Day, Runs]], routes: Sequence[Route]) -> list[Runs]:
    return [runs for day, runs in played if day.trace != CONSTANT and day.route in routes]


def _add_summary(report: Report, label: str, days: Sequence[Runs]) -> None:
    """Add the total and the median of some days, for each scaler that ran on all of them."""
    scalers = [name for name in days[0] if all(name in runs for runs in days)]
    for name in scalers:
        report.row(day=f"total of {len(days)} {label}", **_summarize(days, name))
    for name in scalers:
        ratios = {f"hours/{baseline}": _median_hours_ratio(days, name, baseline) for baseline in BASELINES}
        report.row(day=f"median of {len(days)} {label}", scaler=name, **ratios)


def _check(report: Report, played: Sequence[tuple[Day, Runs]], hours: float) -> None:
    real_days = _select_real_days(played, SUMMARIES["real days"])
    constant_days = [runs for day, runs in played if day.trace == CONSTANT]
    worst = max(runs["trimtab"].result.miss_ratio for _, runs in played)
    limit = ALLOWED_VIOLATION_RATIO
    report.check("miss_% of the worst day", 100.0 * worst, f"<= {100.0 * limit:g}", worst <= limit)
    if real_days and (ratio := _hours_ratio(real_days, "trimtab", "keda-equal")):
        report.goal("hours relative to keda-equal", ratio, f"<= {GOAL_HOURS_RATIO:g}", ratio <= GOAL_HOURS_RATIO)
    if constant_days:
        starts = fmean(runs["trimtab"].result.starts for runs in constant_days) * 24.0 / hours
        report.check(
            "starts per day at a constant rate", starts, f"<= {MAX_STARTS_PER_DAY}", starts <= MAX_STARTS_PER_DAY
        )
        is_met = starts <= GOAL_STARTS_PER_DAY
        report.goal("mean starts per day at a constant rate", starts, f"<= {GOAL_STARTS_PER_DAY}", is_met)


def _make_parser() -> argparse.ArgumentParser:
    parser = make_parser("scaling-days", __doc__, range(1, 2))
    parser.add_argument("--traces", type=Path, metavar="FOLDER", help="CSV files with the columns t_s and req_per_s")
    parser.add_argument(
        "--days",
        nargs="+",
        type=parse_day,
        metavar=DAY_FORMAT,
        help=f"KIND is one of {', '.join(KINDS)}. TRACE is `{CONSTANT}`, or a file's name without .csv. DAY counts "
        f"from 0. PEAK is in replicas. ROUTE is one of {', '.join(Route)}. "
        f"Default: {' '.join(map(str, DEFAULT_DAYS))}",
    )
    parser.add_argument("--scalers", nargs="+", choices=SCALERS, default=list(SCALERS))
    parser.add_argument("--hours", type=positive(float), default=24.0, help="the length of each day; default: 24")
    parser.add_argument("--svg", type=Path, metavar="FILE", help="also run and draw the first day from its trough")
    return parser


def _plan_task(day: Day, seed: int, options: argparse.Namespace) -> _Task:
    seconds = options.hours * HOUR
    task = _Task(day, build_scene(day, options.traces, seed, seconds), options.scalers)
    if "keda-yesterday" not in task.scalers:
        return task
    if previous_scene := build_previous_scene(day, options.traces, seed, seconds):
        return task._replace(previous_scene=previous_scene)
    print(f"{day} has no previous day, so keda-yesterday does not run.", flush=True)
    return task._replace(scalers=[name for name in task.scalers if name != "keda-yesterday"])


def _draw_from_trough(task: _Task, options: argparse.Namespace) -> str:
    """Run a day again from its lowest rate, so that no scaler starts with the replicas for its peak."""
    scene = build_scene(task.day, options.traces, task.scene.seed, options.hours * HOUR, from_trough=True)
    runs = _run_task(_Task(task.day, scene, [name for name in task.scalers if name in LINES]))
    return draw_day(task.day, scene.needed_replicas, {name: run.result for name, run in runs.items()})


def _plan_tasks(parser: argparse.ArgumentParser, options: argparse.Namespace) -> list[_Task]:
    """Build every scene, so that a wrong flag or trace is reported before the long runs."""
    if not isfinite(options.hours):
        parser.error("--hours must be finite")
    if options.svg and (options.svg.is_dir() or not options.svg.parent.is_dir()):
        parser.error("--svg: expected a file in an existing folder")
    days = options.days or DEFAULT_DAYS
    if not options.days and not options.traces:
        print("Without --traces, only the constant rate runs.", flush=True)
        days = [CONSTANT_DAY]
    tasks = []
    for day, seed in product(days, select_seeds(options)):
        try:
            tasks.append(_plan_task(day, seed, options))
        except OSError as error:
            parser.error(f"{error.filename}: {error.strerror}; select other traces with --days")
        except ValueError as error:
            parser.error(f"{day}: {error}")
    return tasks


def main(argv: list[str]) -> int:
    """Run each day with each seed, and return the exit code."""
    parser = _make_parser()
    options = parser.parse_args(argv)
    tasks = _plan_tasks(parser, options)
    report = Report(f"simulated days of {options.hours:g} hours, with {CONTROLLER_PATH}")
    played: list[tuple[Day, Runs]] = []
    for task, runs in zip(tasks, run_all(_run_task, tasks, options), strict=True):
        results = {name: run.result for name, run in runs.items()}
        line = " | ".join(f"{name} {result.hours:.1f} h {result.miss_ratio:.1%}" for name, result in results.items())
        print(f"{task.day} seed {task.scene.seed}  {line}", flush=True)
        played.append((task.day, runs))
        for name, run in runs.items():
            report.row(day=str(task.day), seed=task.scene.seed, **_summarize([runs], name), setting=run.setting)
    if options.svg:
        options.svg.write_text(_draw_from_trough(tasks[0], options), encoding="utf-8")
    for label, routes in SUMMARIES.items():
        if len(days := _select_real_days(played, routes)) > 1:
            _add_summary(report, label, days)
    if "trimtab" in options.scalers:
        _check(report, played, options.hours)
    return report.finish()
