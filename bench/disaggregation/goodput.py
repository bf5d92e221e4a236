"""Compare the goodput of two prefill and two decode servers behind each router, and of four servers without roles.

All routers run side by side in real time, each with its own simulated fleet and the same traffic.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from http import HTTPStatus
from math import inf
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import uvloop

from bench.arguments import positive
from bench.disaggregation.routers import ITL_SECONDS, SETUPS, SPLIT, TTFT_SECONDS, Setup
from bench.disaggregation.servers import Fleet
from bench.disaggregation.workloads import LOADS, POOL_SIZE, WORKLOADS, Turn
from bench.llm_routing.routers import PEER_VERSIONS, Site, install_peer
from bench.llm_routing.setups import SESSION_HEADERS
from bench.report import Cell, Report
from lab.connections import Client
from lab.llm.api import CHAT_PATH

LOOSE_ITL_SECONDS = 0.1
DRAIN_SECONDS = 35.0
"""Longer than any answer within the SLO."""
CHATS_TARGET_RATIO = 1.3
MAX_LAG_SECONDS = 0.25
"""A run is distorted if 1 % of the first tokens take longer from the engine to the client."""


class Trial:
    """One router under one workload. Requests are numbered by their place in `turns`."""

    def __init__(self, workload: str, setup: Setup, turns: Sequence[Turn]) -> None:
        self.workload = workload
        self.setup = setup
        self.fleet = Fleet(turns, 2 * POOL_SIZE)
        self.lags: list[float] = []
        self.refused = 0
        self.failed = 0
        self._ttft_seconds: dict[int, float] = {}  # of the measured requests that were answered
        self._url = ""

    async def start(self, folder: Path, stack: ExitStack) -> None:
        """Start the servers and the router."""
        for server in self.fleet.servers:
            await server.listen()
        site = Site([server.url for server in self.fleet.servers], folder, stack)
        self._url = await asyncio.to_thread(self.setup.start, site)

    async def run(self, start_at: float) -> None:
        """Send the traffic, and wait for the answers."""
        with closing(Client(CHAT_PATH)) as client:
            async with asyncio.TaskGroup() as group:
                tasks = []
                for number, turn in enumerate(self.fleet.turns):
                    await asyncio.sleep(start_at + turn.at - time.monotonic())
                    tasks.append(group.create_task(self._send(client, number, turn)))
                _, unfinished = await asyncio.wait(tasks, timeout=DRAIN_SECONDS)
                for task in unfinished:
                    task.cancel()

    async def _send(self, client: Client, number: int, turn: Turn) -> None:
        header = SESSION_HEADERS.get(self.setup.router)
        headers = {header: f"chat-{turn.session}"} if header else {}
        sent_at = time.monotonic()
        chunk_times: list[float] = []
        try:
            response = await client.request(self._url, turn.body, lambda: chunk_times.append(time.monotonic()), headers)
        except (OSError, EOFError):
            self.failed += 1
            return
        if response.status == HTTPStatus.TOO_MANY_REQUESTS:
            self.refused += 1
        elif response.status != HTTPStatus.OK or not chunk_times:
            self.failed += 1
        elif turn.step >= 0:
            self._ttft_seconds[number] = chunk_times[0] - sent_at
            self.lags.append(chunk_times[0] - self.fleet.answers[number].first_token_at)

    def good_turns(self, itl_seconds: float = ITL_SECONDS) -> list[Turn]:
        """Return the measured requests that met the TTFT target and this mean inter-token latency."""
        return [
            self.fleet.turns[number]
            for number, answer in self.fleet.answers.items()
            if self._ttft_seconds.get(number, inf) <= TTFT_SECONDS
            and answer.finished_at - answer.first_token_at <= itl_seconds * (answer.output_tokens - 1)
        ]

    @property
    def split_share(self) -> float:
        """The share of all requests whose blocks were transferred."""
        return sum(server.engine.transfers for server in self.fleet.servers) / len(self.fleet.turns)

    def summarize(self, step_seconds: float) -> dict[str, Cell]:
        """Return the cells of a row of the report."""
        good_steps = [turn.step for turn in self.good_turns()]
        seconds = step_seconds * len(LOADS)
        pauses_ms = [1000 * self.fleet.answers[number].longest_pause_seconds for number in self._ttft_seconds]
        return {
            "offered": sum(turn.step >= 0 for turn in self.fleet.turns) / seconds,
            "goodput": len(good_steps) / seconds,
            **{f"at_{load}": good_steps.count(step) / step_seconds for step, load in enumerate(LOADS)},
            "itl_100ms": len(self.good_turns(LOOSE_ITL_SECONDS)) / seconds,
            "pause_p50_ms": median(pauses_ms) if pauses_ms else None,
            "pause_max_ms": max(pauses_ms, default=None),
            "split_pct": 100 * self.split_share,
            "refused": self.refused,
            "failed": self.failed,
            "lag_p99_ms": 1000 * _p99(self.lags),
        }


def _p99(values: Sequence[float]) -> float:
    return sorted(values)[int(0.99 * len(values))] if values else inf


async def run_trials(trials: Sequence[Trial], folder: Path) -> None:
    """Run the trials side by side. They are staggered, so that the copies of a request do not compete for the CPU."""
    with ExitStack() as stack:
        await asyncio.gather(*(trial.start(folder / str(index), stack) for index, trial in enumerate(trials)))
        start_at = time.monotonic() + 1.0
        await asyncio.gather(*(trial.run(start_at + 0.05 * index) for index, trial in enumerate(trials)))


def report_trials(trials: Sequence[Trial], step_seconds: float) -> int:
    """Print all trials, and check Trimtab without an SLO against the best setting of each peer."""
    report = Report("disaggregation, in requests/s")
    for trial in trials:
        report.row(workload=trial.workload, **trial.setup._asdict(), **trial.summarize(step_seconds))
    for ours in (trial for trial in trials if trial.setup == SPLIT):
        target = CHATS_TARGET_RATIO if ours.workload == "chats" else 1.0
        for peer in PEER_VERSIONS:
            best = max(len(t.good_turns()) for t in trials if (t.workload, t.setup.router) == (ours.workload, peer))
            ratio = len(ours.good_turns()) / best if best else inf
            report.check(f"{ours.workload}: goodput / that of {peer}", ratio, f">= {target}", ratio >= target)
    split_share = min(trial.split_share for trial in trials if trial.setup.router in PEER_VERSIONS)
    report.check("lowest share that a peer has split", split_share, "> 0.5", split_share > 0.5)
    lag_seconds = _p99([lag for trial in trials for lag in trial.lags])
    report.check("p99 lag of first tokens (s)", lag_seconds, f"<= {MAX_LAG_SECONDS}", lag_seconds <= MAX_LAG_SECONDS)
    return report.finish()


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench disaggregation", description=__doc__)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=tuple(WORKLOADS))
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--step-seconds", type=positive(float), default=30.0, help="of each load; default: 30")
    options = parser.parse_args(argv)
    for peer in PEER_VERSIONS:
        install_peer(peer)
    trials = []
    for workload in options.workloads:
        turns = WORKLOADS[workload].generate(options.seed, options.step_seconds)
        if not turns:
            parser.error(f"--step-seconds is too short for any request of {workload}")
        trials += [Trial(workload, setup, turns) for setup in SETUPS]
    gc.disable()  # a full collection would visit every cached block, and stall all fleets
    with TemporaryDirectory() as folder:
        uvloop.run(run_trials(trials, Path(folder)))
    return report_trials(trials, options.step_seconds)
