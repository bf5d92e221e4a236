"""Judge the autoscaler on days of a real trace, beside a clairvoyant schedule and a fixed fleet.

The trace is a CSV file with the columns t_s, req_per_s and optionally the mean input_tokens and output_tokens.
Every request is simulated, so the run time grows with --days and --peak.
"""

from __future__ import annotations

import argparse
import csv
from bisect import bisect_right
from collections.abc import Sequence
from functools import partial
from itertools import product
from math import ceil, exp, floor, inf, log
from pathlib import Path

from bench.arguments import existing_file, positive
from bench.report import Report
from bench.scaling.cases import ALLOWED_VIOLATION_RATIO
from bench.scaling.controls import clairvoyant, measure_capacity_rps, run_fixed, sized_scene
from bench.scaling.profiles import LLM_SERVERS
from bench.scaling.runner import CONTROLLER_PATH, make_parser, run_all
from bench.scaling.scene import HOUR, Load, Mix, Result, Scene, ramp, tick_times
from bench.scaling.service import COLD_START_SECONDS, SYNC_SECONDS
from lab.sim.profile import ServerProfile

DAY = 24.0 * HOUR
SCALERS = ("trimtab", "clairvoyant", "fixed")
CLAIRVOYANT_UTILISATION = 0.9
PEAK_QUANTILE = 0.99
DEFAULT_MIX = Mix(1150.0, 210.0)
"""The lengths for a trace that has none."""
GRID_RATIO = 1.6
"""The ratio between neighbouring lengths at which the capacity is measured. A finer grid needs more load tests."""


def read_loads(
    path: Path, days: float, first_day: float = 0.0, *, stretch: float = 1.0, hit_rate: float = 0.0
) -> list[Load]:
    """Return the load of each tick, interpolated between a trace's rows, with lengths multiplied by `stretch`.

    Raises:
        ValueError: the file is malformed, or has no requests in the period.
    """
    times, rows = _read_rows(path)
    start = times[0] + first_day * DAY
    loads = []
    for offset in tick_times(min(days * DAY, times[-1] - start)):
        index = bisect_right(times, start + offset) - 1
        before, after = rows[index : index + 2]
        share = ramp(start + offset, times[index], times[index + 1] - times[index])
        rps = before.rps + share * (after.rps - before.rps)
        # Weighting by requests makes the token rates linear too.
        mix = before.mix.towards(after.mix, share * after.rps / rps if rps else 0.0)
        loads.append(Load(rps, Mix(stretch * mix.input_tokens, stretch * mix.output_tokens, hit_rate)))
    if not any(load.rps for load in loads):
        raise ValueError(f"no requests in that period; the trace covers {(times[-1] - times[0]) / DAY:.3g} days")
    return loads


def _read_rows(path: Path) -> tuple[list[float], list[Load]]:
    """Return the time and the load of each row."""
    times: list[float] = []
    loads = []
    with path.open(newline="") as file:
        reader = csv.DictReader(file, restval="")
        if not {"t_s", "req_per_s"} <= set(reader.fieldnames or ()):
            raise ValueError("expected the columns t_s and req_per_s")
        for row in reader:
            cells = DEFAULT_MIX._asdict() | row
            at, rps, *lengths = (float(cells[name]) for name in ("t_s", "req_per_s", "input_tokens", "output_tokens"))
            if not all(0.0 <= value < inf for value in (at, rps, *lengths)) or (times and at <= times[-1]):
                raise ValueError(f"line {reader.line_num}: expected an increasing t_s, and finite values of at least 0")
            times.append(at)
            loads.append(Load(rps, Mix(*lengths)))
    if len(times) < 2:
        raise ValueError("expected at least two rows")
    return times, loads


def make_scene(
    profile: ServerProfile, loads: Sequence[Load], peak_replicas: float, startup_seconds: float, seed: int = 1
) -> Scene:
    """Scale the loads so that `peak_replicas` suffice for 99 % of the time with traffic."""
    needed = [rps / _interpolate_capacity_rps(profile, mix) if rps else 0.0 for rps, mix in loads]
    ranked = sorted(filter(None, needed))
    scale = peak_replicas / ranked[int(PEAK_QUANTILE * len(ranked))]
    return sized_scene(profile, loads, needed, scale, startup_seconds=startup_seconds, seed=seed)


def _interpolate_capacity_rps(profile: ServerProfile, mix: Mix) -> float:
    """Estimate a replica's capacity from load tests at the four nearest grid points."""
    corners = product(_grid_neighbours(mix.input_tokens), _grid_neighbours(mix.output_tokens))
    log_rps = 0.0
    for (input_tokens, input_weight), (output_tokens, output_weight) in corners:
        corner_rps = measure_capacity_rps(profile, Mix(input_tokens, output_tokens, mix.hit_rate))
        log_rps += input_weight * output_weight * log(corner_rps)
    return exp(log_rps)


def _grid_neighbours(tokens: float) -> list[tuple[float, float]]:
    """Return the grid's lengths below and above this one, each with its weight."""
    position = log(max(tokens, 1.0), GRID_RATIO)
    return [(GRID_RATIO**index, 1.0 - abs(position - index)) for index in (floor(position), floor(position) + 1)]


def run_scaler(scene: Scene, scaler: str) -> Result:
    """Run a scene under one of `SCALERS`."""
    if scaler == "trimtab":
        return scene.run(scene.trimtab())
    schedule = clairvoyant(scene, CLAIRVOYANT_UTILISATION)
    return run_fixed(scene, max(schedule.replicas)) if scaler == "fixed" else scene.run(schedule)


def _make_parser() -> argparse.ArgumentParser:
    parser = make_parser("scaling-days", __doc__)
    parser.add_argument("trace", type=existing_file, metavar="TRACE.csv")
    for flag, kind, default, meaning in (
        ("--days", positive(float), 1.0, "the duration, as far as the trace goes"),
        ("--first-day", float, 0.0, "the days to skip"),
        ("--peak", positive(float), 5.0, "scale the rate so that this many replicas suffice 99 %% of the time"),
        ("--startup", positive(float), COLD_START_SECONDS, "a replica's startup time in seconds"),
        ("--stretch", positive(float), 1.0, "multiply all lengths"),
        ("--hit-rate", float, 0.0, "the share of each prompt that is cached"),
        ("--seed", int, 1, "selects the requests"),
    ):
        parser.add_argument(flag, type=kind, default=default, help=f"{meaning}; default: {default:g}")
    parser.add_argument("--server", choices=LLM_SERVERS, default="cache")
    parser.add_argument("--scalers", nargs="+", choices=SCALERS, default=SCALERS)
    return parser


def main(argv: list[str]) -> int:
    """Run a trace under each scaler, and return the exit code."""
    parser = _make_parser()
    options = parser.parse_args(argv)
    if not 0.0 <= options.first_day < inf:
        parser.error("--first-day must be at least 0")
    if not 0.0 <= options.hit_rate < 1.0:
        parser.error("--hit-rate must be at least 0 and below 1")
    try:
        loads = read_loads(
            options.trace, options.days, options.first_day, stretch=options.stretch, hit_rate=options.hit_rate
        )
    except ValueError as error:
        parser.error(f"{options.trace.name}: {error}")
    scene = make_scene(LLM_SERVERS[options.server], loads, options.peak, options.startup, options.seed)
    print(f"about {SYNC_SECONDS * sum(load.rps for load in scene.loads):,.0f} requests for each scaler", flush=True)
    days = SYNC_SECONDS * len(loads) / DAY
    report = Report(f"{days:.3g} days of {options.trace.name}, with {CONTROLLER_PATH}")
    results = run_all(partial(run_scaler, scene), options.scalers, options.processes)
    for scaler, result in zip(options.scalers, results, strict=True):
        worst_day = max(result.between(day * DAY, (day + 1) * DAY).miss_ratio for day in range(ceil(days)))
        report.row(scaler=scaler, **result.cells(), **{"worst_day_%": round(100.0 * worst_day, 1)})
        if scaler == "trimtab":
            is_met = result.miss_ratio <= ALLOWED_VIOLATION_RATIO
            report.check("miss_%", 100.0 * result.miss_ratio, f"<= {100.0 * ALLOWED_VIOLATION_RATIO:g}", is_met)
    return report.finish()
