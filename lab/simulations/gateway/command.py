"""Play random scenes through the gateway's real code in virtual time, beside a model of HAProxy."""

import argparse
import asyncio
import json
import sys
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from pathlib import Path

from lab.models.servers.plain import KINDS
from lab.process import LabError
from lab.simulations.gateway.combining import LOST, TWICE, WRONG
from lab.simulations.gateway.departures import draw_departure_scene
from lab.simulations.gateway.generator import draw_combining, draw_scene, draw_shared_scene, draw_sizes, draw_transfers
from lab.simulations.gateway.player import Player, judge, play_control, play_gateway, shrink
from lab.simulations.gateway.replay import replay
from lab.simulations.gateway.report import compare, describe_harm, summarize
from lab.simulations.gateway.rules import RULES
from lab.simulations.gateway.scenes import Scene
from lab.simulations.gateway.verdict import Verdict
from lab.simulations.runner import add_arguments, is_single_scene, map_in_processes, run_all, select_seeds

FATAL_HARMS = frozenset(("exception", "leak", WRONG, LOST, TWICE))
SMALL_SLOTS = 10
DEFAULT_SEEDS = range(100)
SCENE_COMMANDS = {
    "show": "play single scenes, and print all figures",
    "shrink": "remove features while a scene's first harm remains",
    "replay": "play scenes in real time, behind the real `trimtab serve` and HAProxy",
}


def build_parser() -> argparse.ArgumentParser:
    """Describe the command line."""
    parser = argparse.ArgumentParser("python -m lab.simulations gateway", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    playing = argparse.ArgumentParser(add_help=False)
    playing.add_argument("--without", action="append", default=[], choices=RULES, help="turn off a rule")
    playing.add_argument("--control", action="store_true", help="play HAProxy with random ties, not the gateway")
    playing.add_argument(
        "--shared", action="store_true", help="draw scenes with Redis, two gateways and the real job forwarder"
    )
    playing.add_argument(
        "--departures", action="store_true", help="draw servers that drain, vanish, or answer a tunnel's error page"
    )
    playing.add_argument("--sizes", action="store_true", help="draw bodies whose size may predict their time")
    playing.add_argument("--transfers", action="store_true", help="draw clients that upload or download slowly")
    playing.add_argument("--combine", action="store_true", help="draw embeddings behind --combine, and faulty lists")
    playing.add_argument("--exact-timers", action="store_true", help="do not slow the polling for long requests")
    playing.add_argument("--log", action="store_true", help="print the gateway's log")

    run = commands.add_parser("run", parents=[playing], help="play a range of seeds; the default command")
    add_arguments(run, DEFAULT_SEEDS)
    run.add_argument("--small", action="store_true", help="only scenes that play quickly: small fleets without jobs")
    run.add_argument("--limit", type=int, metavar="N", help="stop after this many scenes")
    run.set_defaults(handle=_run)

    report = commands.add_parser("report", help="summarize stored results, and compare further files with the first")
    report.add_argument("files", type=Path, nargs="+")
    report.set_defaults(handle=_report)

    for name, purpose in SCENE_COMMANDS.items():
        command = commands.add_parser(name, parents=[playing], help=purpose)
        command.add_argument("scenes", nargs="+", help='a seed, or fields of a scene such as {"bad_share": 0.02}')
        if name == "shrink":
            command.add_argument("--harm", default="", help="keep this harm, such as idle, instead of the first")
        command.set_defaults(handle=_examine)
    return parser


def _choose_player(options: argparse.Namespace) -> Player:
    if options.control:
        return play_control
    return partial(play_gateway, without=options.without, has_exact_timers=options.exact_timers)


def _draw(options: argparse.Namespace, seed: int) -> Scene:
    if options.departures:
        scene = draw_departure_scene(seed, is_shared=options.shared)
    else:
        scene = draw_shared_scene(seed) if options.shared else draw_scene(seed)
    if options.transfers:
        scene = draw_transfers(scene)
    if options.combine:
        scene = draw_combining(scene)
    return draw_sizes(scene) if options.sizes else scene


def _select_scenes(options: argparse.Namespace) -> list[Scene]:
    seeds = select_seeds(options)
    if is_single_scene(options):  # `show` plays one scene, so here a lone seed starts a range
        seeds = range(seeds.start, seeds.start + len(DEFAULT_SEEDS))
    scenes = (_draw(options, seed) for seed in seeds)
    if options.without:
        scenes = (scene for scene in scenes if any(RULES[name].can_act(scene) for name in options.without))
    if options.small:
        has_jobs = "job-window" in options.without
        scenes = (each for each in scenes if each.servers * each.slots <= SMALL_SLOTS and each.has_jobs == has_jobs)
    if selected := list(islice(scenes, options.limit)):
        return selected
    raise LabError(f"no scene to play from seed {seeds.start} to {seeds.stop}; widen the range")


def _judge_task(player: Player, task: tuple[Scene, Verdict | None]) -> Verdict:
    scene, reference = task
    return judge(scene, player, reference.baseline if reference else None)


def _run(options: argparse.Namespace) -> list[Verdict]:
    scenes = _select_scenes(options)
    reference = {each.scene: each for each in _read(options.reference)} if options.reference else {}
    verdicts = []
    if options.without:
        missing = [scene for scene in scenes if scene not in reference]
        judge_with_rules = partial(judge, play=partial(play_gateway, has_exact_timers=options.exact_timers))
        reference |= zip(missing, map_in_processes(judge_with_rules, missing, options.processes), strict=True)
    tasks = [(scene, reference.get(scene)) for scene in scenes]
    for verdict in run_all(partial(_judge_task, _choose_player(options)), tasks, options):
        verdicts.append(verdict)
        if verdict.harms:
            print(describe_harm(verdict), flush=True)
    print(*summarize(verdicts), sep="\n")
    if reference:
        print(*compare(verdicts, list(reference.values())), sep="\n")
    return verdicts


def _read(path: Path) -> list[Verdict]:
    try:
        verdicts = [Verdict.from_json(line) for line in path.read_text(encoding="utf-8").splitlines()]
    except (ValueError, KeyError, TypeError) as error:
        raise LabError(f"{path} was not written by `run --out`: {error}") from error
    if not verdicts:
        raise LabError(f"{path} has no results")
    return verdicts


def _report(options: argparse.Namespace) -> list[Verdict]:
    runs = [_read(path) for path in options.files]
    for path, verdicts in zip(options.files, runs, strict=True):
        print(path, *summarize(verdicts), sep="\n")
        if verdicts is not runs[0]:
            print(*compare(verdicts, runs[0]), sep="\n")
    return [verdict for verdicts in runs for verdict in verdicts]


def _parse_scene(text: str, draw: Callable[[int], Scene]) -> Scene:
    try:
        scene = draw(int(text)) if text.isdecimal() else Scene(**json.loads(text))
        problem = scene.problem if scene.kind in KINDS else f"the kinds are {', '.join(KINDS)}"
    except (ValueError, TypeError) as error:
        problem = f"expected a seed, or JSON with fields of lab/simulations/gateway/scenes.py ({error})"
    if problem:
        raise LabError(f"invalid scene {text}: {problem}")
    return scene


def _examine(options: argparse.Namespace) -> list[Verdict]:
    if options.command == "replay" and (options.without or options.control):
        raise LabError("--without and --control work only in virtual time")
    examine = partial(shrink, harm=options.harm) if options.command == "shrink" else judge
    verdicts = []
    for scene in [_parse_scene(text, partial(_draw, options)) for text in options.scenes]:
        verdict = asyncio.run(replay(scene)) if options.command == "replay" else examine(scene, _choose_player(options))
        verdicts.append(verdict)
        print(verdict.to_json(), flush=True)
        print(verdict.ours.violations.get("exception", ""), end="", file=sys.stderr)
    return verdicts


def main(argv: Sequence[str]) -> int:
    """Run a command. Return 1 if a scene has a fatal harm."""
    has_command = bool(argv) and (argv[0][:1].isalpha() or argv[0] in ("-h", "--help"))
    options = build_parser().parse_args(argv if has_command else ["run", *argv])
    verdicts = options.handle(options)
    return int(any(FATAL_HARMS.intersection(verdict.harms) for verdict in verdicts))
