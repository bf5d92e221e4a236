"""Measure `trimtab serve` beside nginx and smg, on real servers with pretrained models. Needs an idle Linux machine.

The ranking-* workloads instead measure clients that read the controller's ranking, without a gateway.
The workload backlog measures adaptive concurrency limits beside fixed ones.
The combine-* workloads measure `serve --combine` beside nginx and HAProxy; combine-gpu-stand-in has no real model.
Servers and models are installed on first use. Ctrl-C prints the summary of the finished runs.
"""

import argparse
import json
import os
import shlex
from collections.abc import Collection, Sequence
from contextlib import closing
from dataclasses import asdict
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

from redis import RedisError

from bench.real_models.backlog.runs import choose_best_limit, measure_contenders, sweep_fixed_limits
from bench.real_models.backlog.scene import BACKLOG, BACKLOG_DESCRIPTION, CONTENDERS, RUN_SECONDS, SERVERS, SLOTS
from bench.real_models.backlog.summary import describe_fixed_run, describe_limits, summarize_backlogs
from bench.real_models.backlog.worker import BacklogRun
from bench.real_models.combining.routers import COMBINING_ROUTERS, RELEASE, start_release
from bench.real_models.combining.runs import PHASE_SECONDS, CombiningRun, Phases, measure_workload
from bench.real_models.combining.summary import describe_combining_run, summarize_combining
from bench.real_models.combining.workloads import COMBINING_WORKLOADS
from bench.real_models.fleets import ServerOptions
from bench.real_models.ranking.control_plane import TIMERS
from bench.real_models.ranking.runs import RankingRun, measure_scene
from bench.real_models.ranking.scenes import SCENES
from bench.real_models.ranking.servers import DESCRIPTION, start_fleets
from bench.real_models.ranking.summary import describe_ranking_run, summarize_rankings
from bench.real_models.routers import CONTROLS, ROUTERS, install_routers
from bench.real_models.runs import Run, measure_run
from bench.real_models.summary import describe_run, summarize
from bench.real_models.workloads import WORKLOADS
from lab.process import LabError
from lab.real_servers.install import SMOLLM_LAYERS, install_model_tools
from lab.revisions import extract_revision
from lab.simulations.report import Report
from trimtab.errors import QueueError

EXIT_INTERRUPTED = 130
WORKLOAD_NAMES = (*WORKLOADS, *SCENES, BACKLOG, *COMBINING_WORKLOADS)
ROUTER_NAMES = tuple(ROUTERS | COMBINING_ROUTERS)
DEFAULT_SEEDS = range(5)


class PlannedRun(NamedTuple):
    workload: str
    router: str
    seed: int


def plan_runs(workloads: Collection[str], routers: Collection[str], seeds: range) -> list[PlannedRun]:
    """Return the runs seed by seed, with each workload's routers back to back in a seeded random order."""
    plan = []
    for seed in seeds:
        for workload in workloads:
            order = [router for router in (*WORKLOADS[workload].routers, *CONTROLS) if router in routers]
            Random(f"{workload} {seed}").shuffle(order)
            plan += [PlannedRun(workload, router, seed) for router in order]
    return plan


def measure_plan(plan: Sequence[PlannedRun], options: ServerOptions, output: Path, runs: list[Run]) -> None:
    """Measure one kind of fleet after another, and append each run to `runs` and `output` as it ends."""
    fleets = [kind(options) for kind in dict.fromkeys(WORKLOADS[planned.workload].fleet for planned in plan)]
    with output.open("a") as file:
        install_routers({planned.router for planned in plan})
        install_model_tools()
        for fleet in fleets:
            fleet.install()
        for fleet in fleets:
            print(f"\n{len(fleet.weights)} servers: {fleet.describe()}", flush=True)
            fleet_plan = [planned for planned in plan if isinstance(fleet, WORKLOADS[planned.workload].fleet)]
            with fleet:
                for planned in fleet_plan:
                    run = measure_run(fleet, *planned)
                    runs.append(run)
                    print(json.dumps(asdict(run)), file=file, flush=True)
                    print(describe_run(run), flush=True)


def measure_rankings(plan: Sequence[tuple[str, int]], output: Path, runs: list[RankingRun]) -> None:
    """Measure each workload and seed, and append its clients' runs to `runs` and `output` as it ends."""
    with output.open("a") as file, start_fleets() as fleets:
        print(f"\n{DESCRIPTION}\n{TIMERS}", flush=True)
        for workload, seed in plan:
            scene_runs = measure_scene(fleets, workload, seed)
            runs.extend(scene_runs)
            for run in scene_runs:
                print(json.dumps(asdict(run)), file=file, flush=True)
                print(describe_ranking_run(run), flush=True)


def measure_backlogs(seeds: range, seconds: int, output: Path, runs: list[BacklogRun]) -> None:
    """Find the best fixed limit, and then append each seed's runs to `runs` and `output` as they end."""
    with output.open("a") as file, start_fleets(CONTENDERS, SERVERS, SLOTS) as started:
        print(f"\n{BACKLOG_DESCRIPTION}", flush=True)
        fleets = list(started.values())
        sweep = sweep_fixed_limits(fleets, seeds[0])
        for run in sweep:
            print(json.dumps(asdict(run)), file=file, flush=True)
            print(describe_fixed_run(run), flush=True)
        best_limit = choose_best_limit(sweep)
        for seed in seeds:
            seed_runs = measure_contenders(fleets, best_limit, seed, seconds)
            runs.extend(seed_runs)
            for run in seed_runs:
                print(json.dumps(asdict(run)), file=file, flush=True)
                print(describe_limits(run), flush=True)


def measure_combining(
    workloads: Sequence[str], seeds: range, arguments: argparse.Namespace, runs: list[CombiningRun]
) -> None:
    """Measure one workload after another, and append each run to `runs` and the output file as it ends."""
    phases = Phases(arguments.combine_seconds, finds_slo_rate=not arguments.throughput_only)
    routers = {name: start for name, start in COMBINING_ROUTERS.items() if name in arguments.routers}
    install_routers(routers)
    with arguments.output.open("a") as file, TemporaryDirectory(prefix="trimtab-release-") as folder:
        if arguments.release:
            source = extract_revision(arguments.release, Path(folder, "source"))
            routers[RELEASE] = partial(start_release, source)
        for workload in workloads:
            print(f"\n{workload}: {COMBINING_WORKLOADS[workload].server.description}", flush=True)
            with closing(measure_workload(workload, routers, seeds, phases)) as workload_runs:
                for run in workload_runs:
                    runs.append(run)
                    print(json.dumps(asdict(run)), file=file, flush=True)
                    print(describe_combining_run(run), flush=True)


def match_workloads(pattern: str) -> list[str]:
    names = [name for name in WORKLOAD_NAMES if fnmatch(name, pattern)]
    if not names:
        raise argparse.ArgumentTypeError(f"unknown workload {pattern}; expected one of {', '.join(WORKLOAD_NAMES)}")
    return names


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("python -m bench real-models", description=__doc__)
    parser.add_argument(
        "--seeds", nargs=2, type=int, metavar=("FIRST", "END"), help="END is excluded (default: 0 5; for backlog, 0 1)"
    )
    parser.add_argument(
        "--workloads",
        nargs="+",
        type=match_workloads,
        default=[WORKLOAD_NAMES],
        metavar="NAME",
        help=f"names, or patterns such as 'llama-*' (default: {' '.join(WORKLOAD_NAMES)})",
    )
    parser.add_argument(
        "--routers",
        nargs="+",
        choices=ROUTER_NAMES,
        default=[router for router in ROUTER_NAMES if router not in CONTROLS],
        help="smg plays only chats and documents, and ranking-* and backlog use no router;"
        f" combine-* use {', '.join(COMBINING_ROUTERS)};"
        " envoy (`serve --balancer envoy`) and nginx-again are controls, which do not run by default",
    )
    parser.add_argument(
        "--llama-layers",
        type=int,
        choices=range(1, SMOLLM_LAYERS + 1),
        default=1,
        metavar="N",
        help=f"how many of SmolLM2's {SMOLLM_LAYERS} layers llama.cpp runs (default: 1)",
    )
    parser.add_argument(
        "--llama-flags", type=shlex.split, default=[], metavar="FLAGS", help="such as --llama-flags='-np 2'"
    )
    parser.add_argument(
        "--backlog-seconds",
        type=int,
        default=RUN_SECONDS,
        metavar="N",
        help=f"the length of each run of backlog (default: {RUN_SECONDS})",
    )
    parser.add_argument(
        "--combine-seconds",
        type=float,
        default=PHASE_SECONDS,
        metavar="S",
        help=f"for combine-*, the length of the closed loop and of each trial of a rate (default: {PHASE_SECONDS:g})",
    )
    parser.add_argument(
        "--throughput-only", action="store_true", help="for combine-*, do not search for the rate within the SLO"
    )
    parser.add_argument(
        "--release",
        metavar="REVISION",
        help=f"for combine-*, add the router {RELEASE}: this Git revision's `serve --slots=1 --combine`",
    )
    parser.add_argument(
        "--output", type=Path, default=os.devnull, metavar="FILE", help="append each run as a JSON line"
    )
    return parser


def check_arguments(parser: argparse.ArgumentParser, arguments: argparse.Namespace, *, plays_combining: bool) -> None:
    if arguments.backlog_seconds < 1:
        parser.error("--backlog-seconds must be at least 1")
    if arguments.combine_seconds <= 0:
        parser.error("--combine-seconds must be positive")
    if arguments.release and not plays_combining:
        parser.error("--release needs a combine-* workload and one of its routers")


def main(argv: list[str]) -> int:
    parser = build_parser()
    arguments = parser.parse_args(argv)
    workloads = dict.fromkeys(name for names in arguments.workloads for name in names)
    seeds = range(*arguments.seeds) if arguments.seeds else DEFAULT_SEEDS
    backlog_seeds = seeds if arguments.seeds else seeds[:1]
    plays_backlog = BACKLOG in workloads and bool(backlog_seeds)
    plan = plan_runs([name for name in workloads if name in WORKLOADS], arguments.routers, seeds)
    ranking_plan = [(name, seed) for seed in seeds for name in workloads if name in SCENES]
    combining = [name for name in workloads if name in COMBINING_WORKLOADS]
    plays_combining = bool(combining and seeds and COMBINING_ROUTERS.keys() & arguments.routers)
    check_arguments(parser, arguments, plays_combining=plays_combining)
    if not (plan or ranking_plan or plays_backlog or plays_combining):
        parser.error("these seeds, workloads and routers leave nothing to run")
    report = Report("real-models")
    ranking_report = Report("real-models without a gateway")
    backlog_report = Report("real-models with a backlog")
    combining_report = Report("real-models with single inputs")
    runs: list[Run] = []
    ranking_runs: list[RankingRun] = []
    backlog_runs: list[BacklogRun] = []
    combining_runs: list[CombiningRun] = []
    try:
        if plan:
            measure_plan(plan, ServerOptions(arguments.llama_layers, arguments.llama_flags), arguments.output, runs)
        if ranking_plan:
            measure_rankings(ranking_plan, arguments.output, ranking_runs)
        if plays_backlog:
            measure_backlogs(backlog_seeds, arguments.backlog_seconds, arguments.output, backlog_runs)
        if plays_combining:
            measure_combining(combining, seeds, arguments, combining_runs)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except (OSError, RedisError, QueueError) as error:  # the output file, or a server that no longer responds
        raise LabError(str(error)) from error
    finally:
        summarize(report, runs)
        summarize_rankings(ranking_report, ranking_runs)
        summarize_backlogs(backlog_report, backlog_runs)
        summarize_combining(combining_report, combining_runs)
        reports = (report, ranking_report, backlog_report, combining_report)
        exit_codes = [each.finish() for each in reports if each.rows]
    return max(exit_codes)
