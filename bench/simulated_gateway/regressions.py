"""Check floods, bursts and batch jobs at the seeds and limits that guard against known faults of admission control.

These runs take too long for `tests/unit/bench/`, which has a short sample of each kind.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import product
from math import inf
from typing import Any, NamedTuple
from unittest import mock

from trimtab_gateway.admission.gates import decode_capacity

from bench.llm_routing.workloads import WORKLOADS, Run, TracePaths, Workload
from bench.report import Report
from bench.simulated_gateway.comparisons import BATCH, COMPUTE_BOUND, FLOOD, TWO_SERVERS, workers
from bench.simulated_gateway.fleets import Fleet, Sender
from bench.simulated_gateway.scenes import SCENES, Scene, after_burst
from bench.simulated_gateway.simulation import Simulation
from trimtab_gateway.admission.waiter import YieldReason

UNSTREAMED_FLOOD = FLOOD._replace(is_streaming=False)
SENDERS = {"flood": FLOOD, "flood without streams": UNSTREAMED_FLOOD, "batch": BATCH}
BURSTS = {
    "retries": {"retries": 2},
    "downloads": {"delayed_share": 1.0},
    "not streamed": {"is_streaming": False},
    "3 gateways": {"gateways": 3},
}
Figures = Mapping[str, float]


class Case(NamedTuple):
    """A run, and the lowest acceptable value of some of its figures."""

    name: str
    play: Callable[[], Figures]
    minimums: Figures


def play_scene(scene: Scene, seed: int = 1) -> Figures:
    """Return a scene's result, and how many requests yielded as a flood."""
    simulation = Simulation(scene, seed, has_admission=True)
    result = simulation.play()
    yielded = sum(each.hold_queue.counters.yielded[YieldReason.FLOOD] for each in simulation.gateways.services)
    return result._asdict() | {"yielded": yielded}


def play_as_flood(scene: Scene) -> Figures:
    """Play a scene without the gate for bursts, so that every burst becomes a flood."""
    with mock.patch.object(decode_capacity, "BURST_REQUESTS", inf):
        return play_scene(scene)


def play_fleet(
    workload: Workload,
    shape: tuple[int, int, int],
    sender: Sender,
    *,
    seed: int,
    start_at: float = 50.0,
    **options: Any,
) -> Figures:
    """Play a workload beside a background, whose `shape` is its workers and their input and output tokens."""
    return Fleet(Run(workload, seed, TracePaths()), **options).play(workers(*shape, start_at), sender)._asdict()


def list_bursts() -> Iterator[Case]:
    for name, options in BURSTS.items():
        scene = after_burst(**options)
        yield Case(f"after a burst, {name}", partial(play_scene, scene), {"within_slo": 0.99})
        yield Case(f"after a flood, {name}", partial(play_as_flood, scene), {"within_slo": 0.99, "yielded": 500})


def list_backgrounds() -> Iterator[Case]:
    for seed in (1, 3, 7):
        play = partial(play_scene, SCENES["beside a batch of low priority"], seed)
        yield Case(f"beside a batch of low priority, seed {seed}", play, {"within_slo": 0.9})

    workload = replace(WORKLOADS["flood"], speeds=(1.0, 1.0), load=0.5)
    minimums = {"within_slo": 0.9, "background_rps": 0.3}
    for kind, gateways in product(SENDERS, (1, 3)):
        play = partial(play_fleet, workload, (64, 8000, 300), SENDERS[kind], seed=7, gateways=gateways)
        yield Case(f"spare capacity, {kind}, {gateways} gateways", play, minimums)
    for shape in ((8, 8000, 20), (16, 2500, 20)):
        play = partial(play_fleet, workload, shape, FLOOD, seed=1, gateways=3)
        yield Case(f"{shape[0]} workers with short responses, 3 gateways", play, minimums)

    workload = replace(WORKLOADS["flood"], seconds=160.0)
    options = {"seed": 1, "gateways": 3, "tenants": 4, "redis_fails_at": 20.0}
    for kind in ("flood", "batch"):
        play = partial(play_fleet, workload, (48, 2500, 20), SENDERS[kind], **options)
        yield Case(f"without Redis, {kind}", play, {"within_slo": 0.9, "background_rps": 2})


def list_two_servers() -> Iterator[Case]:
    workload = replace(TWO_SERVERS, seconds=400.0, warm_up_share=0.25)
    at_three_gateways = partial(play_fleet, workload, seed=2, tenants=2, gateways=3)
    for start_at in (0.0, 50.0):
        play = partial(at_three_gateways, (32, 8000, 300), BATCH, start_at=start_at, is_streaming=False)
        yield Case(f"no streams, batch from {start_at:g} s", play, {"within_slo": 0.9, "background_rps": 0.5})
    for name, shape, sender in (
        ("a batch with long responses", (176, 200, 1500), BATCH),
        ("a few workers that do not stream", (10, 2500, 20), UNSTREAMED_FLOOD),
    ):
        yield Case(name, partial(at_three_gateways, shape, sender), {"within_slo": 0.9, "background_rps": 1.2})

    for_ten_minutes = partial(play_fleet, TWO_SERVERS, tenants=2)
    play = partial(for_ten_minutes, (16, 40_000, 100), UNSTREAMED_FLOOD, seed=1, gateways=3, is_streaming=False)
    yield Case("a flood that misses a gateway for a while", play, {"within_deadline": 0.9, "background_rps": 0.1})
    play = partial(for_ten_minutes, (175, 200, 1500), FLOOD, seed=3)
    yield Case("a flood that keeps all others from the servers", play, {"within_slo": 0.9})


def list_compute_bound() -> Iterator[Case]:
    workload = replace(TWO_SERVERS, seconds=200.0, warm_up_share=0.25)
    for kind, gateways in (("batch", 1), ("flood", 1), ("flood", 3), ("flood without streams", 1)):
        sender = SENDERS[kind]
        options = {"profile": COMPUTE_BOUND, "gateways": gateways, "is_streaming": sender is not UNSTREAMED_FLOOD}
        play = partial(play_fleet, workload, (600, 200, 1500), sender, seed=1, tenants=2, **options)
        yield Case(f"compute-bound, {kind}, {gateways} gateways", play, {"within_slo": 0.95, "tokens_per_second": 1000})


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench simulated-regressions", description=__doc__)
    parser.add_argument("name", nargs="?", default="", metavar="NAME", help="part of a case's name; default: all")
    name = parser.parse_args(argv).name
    cases = (*list_bursts(), *list_backgrounds(), *list_two_servers(), *list_compute_bound())
    selected = [case for case in cases if name in case.name]
    if not selected:
        parser.error(f"no case has {name!r} in its name")
    report = Report("floods, bursts and batch jobs at fixed seeds, in virtual time")
    for case in selected:
        figures = case.play()
        for figure, minimum in case.minimums.items():
            report.check(f"{case.name}: {figure}", figures[figure], f">= {minimum}", figures[figure] >= minimum)
    return report.finish()
