"""What all simulations share: a range of seeds, worker processes, stored results and the release under test."""

import argparse
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import trimtab_controller
from lab.process import LabError
from lab.simulations.arguments import existing_file, positive
from lab.simulations.records import store

CONTROLLER_PATH = Path(trimtab_controller.__file__).parents[1]
"""`--release` or PYTHONPATH can select another controller, so reports say which one ran."""


def make_parser(name: str, description: str | None, default_seeds: range | None = None) -> argparse.ArgumentParser:
    """Return a simulation's parser with the common arguments. Without `default_seeds`, a seed is required."""
    parser = argparse.ArgumentParser(f"python -m lab.simulations {name}", description=description)
    add_arguments(parser, default_seeds)
    return parser


def add_arguments(parser: argparse.ArgumentParser, default_seeds: range | None) -> None:
    """Add the arguments that every simulation has."""
    default = f"; default: {default_seeds.start} {default_seeds.stop}" if default_seeds else ""
    parser.add_argument("first", type=int, nargs="?", metavar="FIRST", help="the first seed; alone, the only one")
    parser.add_argument("end", type=int, nargs="?", metavar="END", help=f"the seed after the last{default}")
    parser.add_argument("--seeds", type=int, nargs=2, metavar=("FIRST", "END"), help="the same, as a flag")
    parser.add_argument("--processes", type=positive(int), default=1, metavar="N", help="default: 1")
    parser.add_argument("--out", type=Path, metavar="FILE", help="store each scene's result as a line of JSON")
    parser.add_argument("--reference", type=existing_file, metavar="FILE", help="compare with results from --out")
    parser.add_argument("--release", metavar="REVISION", help="play the product of this Git revision")
    parser.set_defaults(default_seeds=default_seeds)


def select_seeds(options: argparse.Namespace) -> range:
    """Return the seeds that the command line names. Raise `LabError` if there are none."""
    if options.seeds:
        seeds = range(*options.seeds)
    elif options.first is not None:
        seeds = range(options.first, options.first + 1 if options.end is None else options.end)
    elif options.default_seeds is None:
        raise LabError("name a seed, or a range of seeds such as 0 100")
    else:
        seeds = options.default_seeds
    if not seeds:
        raise LabError(f"no scene to play from seed {seeds.start} to {seeds.stop}; widen the range")
    return seeds


def is_single_scene(options: argparse.Namespace) -> bool:
    """Return whether the command line names one seed without an end, which asks for that scene's details."""
    return options.first is not None and options.end is None


def run_all[Task, Value](
    play: Callable[[Task], Value], tasks: Iterable[Task], options: argparse.Namespace
) -> Iterator[Value]:
    """Yield the tasks' results in order, store them in `--out`, and count those that differ from `--reference`."""
    return store(map_in_processes(play, tasks, options.processes), options.out, options.reference)


def map_in_processes[Task, Value](
    play: Callable[[Task], Value], tasks: Iterable[Task], processes: int
) -> Iterator[Value]:
    """Yield the tasks' results in order. With one process, they run in this one."""
    if processes == 1:
        yield from map(play, tasks)
        return
    # Forked workers inherit the command's set-up, such as its log level and its replaced constants.
    with ProcessPoolExecutor(processes, get_context("fork")) as pool:
        yield from pool.map(play, tasks)
