"""Compare the gateway's shortlist with a scan of all servers: the CPU time of a choice, and goodput in simulation."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from itertools import product
from random import Random
from statistics import fmean, median
from typing import NamedTuple
from unittest.mock import patch

from bench.arguments import positive
from bench.llm_routing.workloads import FLEET_SIZE, WORKLOADS, Run, TracePaths, User, Workload
from bench.report import Report
from bench.simulated_gateway.fleets import Fleet, Result
from bench.simulated_gateway.gateways import Gateways, Timeline
from trimtab.balancer.prompt import BLOCK_ENDS, Prompt
from trimtab_gateway.admission import sweep
from trimtab_gateway.engines.reading import EngineReading, Reading
from trimtab_gateway.pool.membership import Member
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.filters import shortlist

COST_FLEETS = (4, 64, 256, 1000)
COST_ROUNDS = 9
CHOICES_PER_ROUND = 300
MAX_COST_RATIO = 5.0
MIN_GOODPUT_RATIO = 0.98
CHAT_BYTES = 30_000
SYSTEM_PROMPT_BYTES = 6000

SCENES = {
    "chats": replace(WORKLOADS["chats"], load=3.0, seconds=180.0),
    "system-prompts": replace(WORKLOADS["system-prompts"], load=11.0, seconds=150.0, warm_up_share=2 / 3),
    "agents": replace(WORKLOADS["agents"], load=24, seconds=300.0),
}
"""The traffic for every four servers, near their capacity."""


class Trial(NamedTuple):
    """One simulated run."""

    scene: str
    servers: int
    has_admission: bool
    seed: int
    is_full_scan: bool


@contextmanager
def full_scan() -> Iterator[None]:
    """Have routing and admission control visit every engine."""
    with patch.object(shortlist, "MAX_FULL_SCAN", sys.maxsize), patch.object(sweep, "WINDOW_ENGINES", sys.maxsize):
        yield


def enlarge(workload: Workload, servers: int) -> Workload:
    """Return a workload for a larger fleet, in which independent copies of the traffic overlap."""

    def generate_copies(run: Run) -> list[User]:
        copies = (replace(run, workload=workload, label=str(number)) for number in range(servers // FLEET_SIZE))
        return [user for copy in copies for user in copy.users()]

    return replace(workload, generator=generate_copies, speeds=(1.0,) * servers)


def play(trial: Trial) -> Result:
    """Simulate a trial."""
    workload = SCENES[trial.scene]
    run = Run(enlarge(workload, trial.servers), trial.seed, TracePaths())
    fleet = Fleet(run, has_admission=trial.has_admission, retries=workload.has_agents)
    if not trial.is_full_scan:
        return fleet.play()
    with full_scan():
        return fleet.play()


class ChoiceTimer:
    """A fleet with readings, whose chats share a system prompt and stay in flight. Half of them continue another."""

    def __init__(self, servers: int) -> None:
        members = [Member(f"http://127.0.0.1:{1000 + number}", cache_tokens=307_000) for number in range(servers)]
        self._service = Gateways(Timeline(), members, None, 1, 1).services[0]
        self._request = Request({":method": "POST", ":path": "/v1/chat/completions"}, True, is_streaming=True)
        self._random = Random(servers)
        self._conversations = 4 * servers
        for server in self._service.pool.servers:
            server.record_reading(Reading([EngineReading(running=0, waiting=0, kv_usage=0.1)]), 0.0)
        self._assignments = [
            self._service.scheduler.assign(self._request, {self._service.pool: self._prompt(number)})
            for number in range(self._conversations)
        ]

    def measure_seconds(self, choices: int) -> float:
        """Return the CPU time of one choice."""
        prompts = [self._prompt(self._random.randrange(2 * self._conversations)) for _ in range(choices)]
        started_at = time.process_time()
        for prompt in prompts:
            self._service.scheduler.choose(self._request, prompt)
        return (time.process_time() - started_at) / choices

    @staticmethod
    def _prompt(conversation: int) -> Prompt:
        ends = (end for end in BLOCK_ENDS if end <= CHAT_BYTES)
        return Prompt(tuple(f"{conversation if end > SYSTEM_PROMPT_BYTES else ''} {end}" for end in ends), CHAT_BYTES)


def report_cost(report: Report) -> None:
    """Measure the fleets in turns, so that a busy machine slows all alike."""
    timers = {servers: ChoiceTimer(servers) for servers in COST_FLEETS}
    rounds = [{n: timer.measure_seconds(CHOICES_PER_ROUND) for n, timer in timers.items()} for _ in range(COST_ROUNDS)]
    for servers, timer in timers.items():
        with full_scan():
            full_seconds = timer.measure_seconds(CHOICES_PER_ROUND)
        seconds = median(each[servers] for each in rounds)
        report.row(servers=servers, choice_us=1e6 * seconds, full_scan_us=1e6 * full_seconds)
    ratio = median(each[COST_FLEETS[-1]] / each[COST_FLEETS[0]] for each in rounds)
    report.check("a choice among 1,000 servers, relative to 4", ratio, f"<= {MAX_COST_RATIO}", ratio <= MAX_COST_RATIO)


def report_goodput(report: Report, options: argparse.Namespace) -> None:
    """Simulate each scene with and without an SLO, on the same traffic for both kinds of search."""
    with ProcessPoolExecutor(options.jobs) as workers:
        for servers, scene, has_admission in product(options.servers, options.scenes, (False, True)):
            trials = [Trial(scene, servers, has_admission, *each) for each in product(options.seeds, (False, True))]
            results = list(workers.map(play, trials))
            short, full = results[::2], results[1::2]
            ratio = sum(each.goodput_rps for each in short) / sum(each.goodput_rps for each in full)
            name = f"{scene} on {servers} servers, {'with' if has_admission else 'without'} an SLO"
            report.row(
                scene=name,
                within_slo=fmean(each.within_slo for each in short),
                full_scan_within_slo=fmean(each.within_slo for each in full),
                hit_rate=fmean(each.hit_rate for each in short),
                full_scan_hit_rate=fmean(each.hit_rate for each in full),
            )
            print(f"{name}: {ratio:.3f} of the goodput with a full scan", flush=True)
            report.check(f"{name}: relative goodput", ratio, f">= {MIN_GOODPUT_RATIO}", ratio >= MIN_GOODPUT_RATIO)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench large-fleets", description=__doc__)
    parser.add_argument("--servers", type=positive(int), nargs="*", default=[64, 256], help="default: 64 256")
    parser.add_argument("--scenes", nargs="+", choices=SCENES, default=list(SCENES))
    parser.add_argument("--seeds", type=int, nargs="+", default=[1], help="default: 1")
    parser.add_argument("--jobs", type=positive(int), default=2, metavar="N", help="how many runs at once; default: 2")
    options = parser.parse_args(argv)
    report = Report("a shortlist beside a full scan")
    report_cost(report)
    report_goodput(report, options)
    return report.finish()
