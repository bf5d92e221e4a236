"""Compare ranks with separate servers, mixed GPUs with the fast ones alone, and traffic with and without a background.

The gateway's own code runs in virtual time, so the results do not depend on the machine.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import count, product
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Any

from bench.llm_routing.workloads import WORKLOADS, Run, TracePaths, Turn, User, Workload
from bench.report import Report
from bench.simulated_gateway.fleets import Fleet, Result, Sender
from lab.llm.profile import ENGINE
from lab.llm.prompts import BLOCK_TOKENS, chain_blocks

FLOOD = Sender("background", retries=True)
BATCH = Sender("background", "low", is_streaming=False, retries=True)
BACKGROUNDS = {
    "8,000 in, 300 out": (96, 8000, 300),
    "40,000 in, 100 out": (64, 40_000, 100),
    "2,500 in, 20 out": (48, 2500, 20),
    "200 in, 1,500 out": (700, 200, 1500),
}
"""The workers of each background, and their input and output tokens."""
TWO_SERVERS = replace(WORKLOADS["flood"], seconds=600.0, warm_up_share=1 / 6, speeds=(1.0, 1.0), load=0.5)
TWO_SERVER_VARIANTS = {
    "streams": {},
    "ITL of 50 ms": {"itl_slo_seconds": 0.05},
    "no streams": {"is_streaming": False},
}
COMPUTE_BOUND = replace(
    ENGINE,
    overhead_seconds=0.0,
    weights_seconds=0.0065,
    decode_token_seconds=740e-6,
    prefill_token_seconds=40e-6,
    slots=256,
    kv_cache_tokens=TWO_SERVERS.engine.kv_cache_tokens,
)
"""A server that misses the ITL target with half of its batch slots in use; fitted to `LLAMA_8B` of bench/scaling."""
LOADS_ON_FOUR = {"chats": (0.6, 2.0), "system-prompts": (4.0, 8.0), "agents": (20, 42)}
"""For each workload, a load that four servers can take, and one that they cannot."""

Play = Callable[..., Result]


def workers(number: int, input_tokens: int, output_tokens: int, start_at: float) -> list[User]:
    """Return users who each send one unrelated request after another."""
    labels = range(math.ceil(input_tokens / BLOCK_TOKENS))

    def work(worker: int) -> User:
        for turn in count():
            pause_seconds = 0.0 if turn else start_at + 2.0 * worker / number
            yield Turn(pause_seconds, chain_blocks(labels, f"worker {worker} {turn}"), input_tokens, output_tokens)

    return [work(worker) for worker in range(number)]


def generate_day(run: Run) -> list[User]:
    """Generate short requests whose rate follows a sine, between a tenth of the load at night and all of it at noon."""
    rng = Random(run.name)
    users = []
    at = 0.0
    while (at := at + rng.expovariate(run.workload.load)) < run.workload.seconds:
        if rng.random() < 0.55 - 0.45 * math.cos(2 * math.pi * at / run.workload.seconds):
            tokens = rng.randint(200, 2000)
            blocks = chain_blocks(range(math.ceil(tokens / BLOCK_TOKENS)), f"{at}")
            users.append(iter([Turn(at, blocks, tokens, rng.randint(50, 400))]))
    return users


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


def compare_backgrounds(report: Report, play: Play) -> None:
    workload = replace(WORKLOADS["flood"], seconds=300.0)
    for size, shape in BACKGROUNDS.items():
        for kind, sender in (("flood", FLOOD), ("batch", BATCH)):
            for gateways in (1, 3):
                result = play(workload, (*shape, 50.0), sender, gateways=gateways, tenants=4)
                scene = f"{kind}, {size}, {gateways} gateways"
                report.row(scene=scene, in_slo_pct=100 * result.within_slo, background_rps=result.background_rps)
                report.check(f"{scene}: within the SLO", result.within_slo, ">= 0.9", result.within_slo >= 0.9)


def compare_redis_outage(report: Report, play: Play) -> None:
    workload = replace(WORKLOADS["flood"], seconds=300.0)
    senders = {"flood": FLOOD, "batch": BATCH}
    for size, kind in product(BACKGROUNDS, senders):
        result = play(workload, (*BACKGROUNDS[size], 50.0), senders[kind], gateways=3, tenants=4, redis_fails_at=20.0)
        scene = f"without Redis, {kind}, {size}, 3 gateways"
        report.row(scene=scene, in_slo_pct=100 * result.within_slo, background_rps=result.background_rps)
        report.check(f"{scene}: within the SLO", result.within_slo, ">= 0.9", result.within_slo >= 0.9)


def compare_two_servers(report: Report, play: Play) -> None:
    senders = {"flood": FLOOD, "batch": BATCH}
    for variant, size, kind, gateways in product(TWO_SERVER_VARIANTS, BACKGROUNDS, senders, (1, 3)):
        options = TWO_SERVER_VARIANTS[variant]
        has_streams = options.get("is_streaming", True)
        sender = senders[kind] if has_streams else senders[kind]._replace(is_streaming=False)
        workers_on_eight, *tokens = BACKGROUNDS[size]
        shape = (workers_on_eight // 4, *tokens, 50.0)
        result = play(TWO_SERVERS, shape, sender, gateways=gateways, tenants=2, **options)
        scene = f"{variant}, {kind}, {size}, {gateways} gateways"
        report.row(
            scene=scene,
            in_slo_pct=100 * result.within_slo,
            in_deadline_pct=100 * result.within_deadline,
            background_rps=result.background_rps,
        )
        share = result.within_slo if has_streams else result.within_deadline
        report.check(f"{scene}: within the {'SLO' if has_streams else 'deadline'}", share, ">= 0.9", share >= 0.9)


def compare_compute_bound(report: Report, play: Play) -> None:
    senders = {"flood": FLOOD, "batch": BATCH}
    for has_streams, output_tokens, kind, gateways in product((True, False), (300, 1500), senders, (1, 3)):
        sender = senders[kind] if has_streams else senders[kind]._replace(is_streaming=False)
        shape = (600, 200, output_tokens, 50.0)
        options = {"profile": COMPUTE_BOUND, "is_streaming": has_streams}
        result = play(TWO_SERVERS, shape, sender, gateways=gateways, tenants=2, **options)
        scene = (
            f"compute-bound, {'' if has_streams else 'no '}streams, {kind}, {output_tokens} out, {gateways} gateways"
        )
        report.row(scene=scene, in_slo_pct=100 * result.within_slo, background_rps=result.background_rps)
        report.check(f"{scene}: within the SLO", result.within_slo, ">= 0.9", result.within_slo >= 0.9)


def compare_slow_decoding(report: Report, play: Play) -> None:
    profile = replace(
        COMPUTE_BOUND,
        weights_seconds=2 * COMPUTE_BOUND.weights_seconds,
        decode_token_seconds=2 * COMPUTE_BOUND.decode_token_seconds,
    )
    for output_tokens, gateways in product((300, 1500), (1, 3)):
        result = play(
            TWO_SERVERS, (600, 200, output_tokens, 50.0), FLOOD, gateways=gateways, tenants=2, profile=profile
        )
        scene = f"compute-bound at half the speed, flood, {output_tokens} out, {gateways} gateways"
        report.row(scene=scene, in_slo_pct=100 * result.within_slo, background_rps=result.background_rps)
        report.check(f"{scene}: within the SLO", result.within_slo, ">= 0.9", result.within_slo >= 0.9)


def compare_tenants(report: Report, play: Play) -> None:
    for name, load in (("system-prompts", 20.0), ("chats", 2.5)):
        workload = replace(WORKLOADS[name], load=load)
        one, four = play(workload).goodput_rps, play(workload, tenants=4).goodput_rps
        scene = f"four equal tenants in overload, {name}"
        report.row(scene=scene, goodput_rps=four, reference=one)
        report.check(f"{scene}: goodput beside one tenant's", four / one, ">= 0.95", four >= 0.95 * one)


def compare_day(report: Report, play: Play) -> None:
    day = Workload("day", generate_day, load=6.0, seconds=1200.0, warm_up_share=0.0, speeds=(1.0, 1.0))
    alone, shared = play(day), play(day, (64, 2000, 300, 0.0), BATCH)
    ratio = shared.tokens_per_second / alone.tokens_per_second
    report.row(scene="a day with a batch job", in_slo_pct=100 * shared.within_slo, background_rps=shared.background_rps)
    report.check("a day: tokens relative to no batch job", ratio, ">= 2.5", ratio >= 2.5)
    report.check("a day: within the SLO", shared.within_slo, ">= 0.98", shared.within_slo >= 0.98)


COMPARISONS = {
    "ranks": compare_ranks,
    "speeds": compare_speeds,
    "backgrounds": compare_backgrounds,
    "redis-outage": compare_redis_outage,
    "two-servers": compare_two_servers,
    "compute-bound": compare_compute_bound,
    "slow-decoding": compare_slow_decoding,
    "tenants": compare_tenants,
    "day": compare_day,
}


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench simulated-fleets", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=COMPARISONS, default=list(COMPARISONS))
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3], help="default: 1 2 3")
    parser.add_argument("--agents-trace", type=Path, metavar="FILE", help="default: synthetic")
    parser.add_argument("--chats-trace", type=Path, metavar="FILE", help="default: synthetic")
    arguments = parser.parse_args(argv)
    paths = TracePaths(arguments.agents_trace, arguments.chats_trace)

    def play(workload: Workload, shape: Sequence[Any] = (), sender: Sender | None = None, **options: Any) -> Result:
        fleets = (Fleet(Run(workload, seed, paths), **options) for seed in arguments.seeds)
        results = [fleet.play(workers(*shape) if shape else None, sender) for fleet in fleets]
        return Result(*map(fmean, zip(*results, strict=True)))

    report = Report("ranks, mixed GPUs, floods and batch jobs, in virtual time")
    for name in arguments.only:
        COMPARISONS[name](report, play)
    return report.finish()
