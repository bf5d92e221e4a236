"""Play random scenes in real time through `serve`, beside HAProxy with `maxconn 1`. Each starts with empty servers."""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import tempfile
import time
from collections import deque
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import replace
from http import HTTPStatus
from math import inf
from pathlib import Path
from statistics import fmean, geometric_mean

from bench.model_swaps.comparison import MAX_RATIOS
from bench.model_swaps.scenes import HOLDS, Call, Scene, draw_scene, touch
from bench.plain_fleets.proxies import HAPROXY_SLOTS, TRIMTAB, TRIMTAB_SLOTS, run_contender
from bench.plain_fleets.scenes import PATIENT_SECONDS
from bench.plain_fleets.servers import JOB_PATH, QueueingServer
from bench.plain_fleets.testbed import SETTLE_SECONDS, start_proxy
from bench.report import Report
from lab.http1 import Client
from lab.latency import percentile
from lab.process import LabError

CONTENDERS = (HAPROXY_SLOTS, TRIMTAB_SLOTS, TRIMTAB)
REQUEST_SECONDS = 0.2
"""The real time of a mean request. Less shortens a run, and gives the machine's load more weight."""


class SwappingServer(QueueingServer):
    """Runs one request at a time, after loading its model if necessary."""

    def __init__(self, scene: Scene) -> None:
        super().__init__(speed=1 / REQUEST_SECONDS, slots=1)
        self._held: deque[str] = deque(maxlen=scene.held_models)
        self._load_seconds = scene.load_seconds
        self.loads = 0

    async def _handle(self, path: str, body: bytes) -> HTTPStatus:
        if path != JOB_PATH:
            return await super()._handle(path, body)
        request = json.loads(body)
        is_load = touch(self._held, request["model"])  # requests run in the order of their arrival
        self.loads += is_load
        return await self.run(request["seconds"] + is_load * self._load_seconds)


class Run:
    """One scene behind one contender, with its own servers."""

    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.servers = [SwappingServer(scene) for _ in range(scene.servers)]
        self.latencies: list[float] = []

    async def start(self, name: str, folder: Path, stack: AsyncExitStack) -> Client:
        addresses = [await stack.enter_async_context(server.listen()) for server in self.servers]
        url = await start_proxy(run_contender(name, addresses, 1, folder), stack)
        return stack.enter_context(closing(Client(url)))

    async def play(self, client: Client, started_at: float) -> None:
        self.latencies = sorted(await asyncio.gather(*(send(client, call, started_at) for call in self.scene.calls)))


async def send(client: Client, call: Call, started_at: float) -> float:
    """Send a request when it is due, and return its latency, which is infinite if it fails."""
    due_at = started_at + REQUEST_SECONDS * call.at_seconds
    await asyncio.sleep(due_at - time.monotonic())
    body = json.dumps({"model": call.model, "seconds": call.seconds})
    with suppress(TimeoutError):
        if await asyncio.wait_for(client.post(JOB_PATH, body), PATIENT_SECONDS) == HTTPStatus.OK:
            return time.monotonic() - due_at
    return inf


def cut_off(scene: Scene, seconds: float) -> Scene:
    """Drop the requests that are due more than this real time after the first."""
    end = scene.calls[0].at_seconds + max(seconds, 0.0) / REQUEST_SECONDS
    return replace(scene, calls=tuple(call for call in scene.calls if call.at_seconds <= end))


async def play_all(runs: dict[tuple[int, str], Run], folder: Path) -> None:
    """Start all contenders, and then play all scenes at the same time."""
    async with AsyncExitStack() as stack:
        clients = {run: await run.start(name, folder / f"{seed}-{name}", stack) for (seed, name), run in runs.items()}
        started_at = time.monotonic() + SETTLE_SECONDS
        await asyncio.gather(*(run.play(client, started_at) for run, client in clients.items()))


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench model-swaps-live", description=__doc__)
    parser.add_argument("--seeds", nargs=2, type=int, default=(1000, 1005), metavar=("FIRST", "END"))
    parser.add_argument("--holds", choices=HOLDS, default="one", help="the models in a server's memory")
    parser.add_argument("--seconds", type=float, default=120.0, help="a longer scene is cut off; default: 120")
    options = parser.parse_args(argv)
    seeds = range(*options.seeds)
    if not seeds:
        parser.error("--seeds needs an END above FIRST")
    if not shutil.which("haproxy"):
        raise LabError("haproxy is not on the PATH; install it with your package manager")
    scenes = {seed: cut_off(draw_scene(seed, options.holds), options.seconds) for seed in seeds}
    runs = {(seed, name): Run(scene) for seed, scene in scenes.items() for name in CONTENDERS}
    report = Report("latency in seconds on servers that swap models")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder:
        asyncio.run(play_all(runs, Path(folder)))

    means = {key: fmean(run.latencies) for key, run in runs.items()}
    tails = {key: percentile(run.latencies, 0.95) or inf for key, run in runs.items()}
    for (seed, name), run in runs.items():
        sizes = {"servers": len(run.servers), "requests": len(run.latencies), "failed": run.latencies.count(inf)}
        loads = sum(server.loads for server in run.servers)
        report.row(seed=seed, balancer=name, **sizes, loads=loads, mean=means[seed, name], p95=tails[seed, name])
    stated_limit = MAX_RATIOS[options.holds]
    half_gain_limit = max(stated_limit, (1 + stated_limit) / 2)
    for name, limit in ((TRIMTAB_SLOTS, stated_limit), (TRIMTAB, half_gain_limit)):
        for statistic, values in (("mean", means), ("p95", tails)):
            ratio = geometric_mean(values[seed, name] / values[seed, HAPROXY_SLOTS] for seed in seeds)
            report.check(f"{name}: {statistic} relative to HAProxy", ratio, f"at most {limit}", ratio <= limit)
    return report.finish()
