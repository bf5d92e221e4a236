"""Measure what a request costs `trimtab serve` under full load, with each `--balancer`, beside a plain Envoy.

32 clients send requests in a closed loop to servers that answer at once: those of a classifier to eight plain servers,
and chats to four LLM servers. The gateways take turns in short rounds. The clients and the servers share the machine,
so the ceiling is derived: it is the rate at which the picker, or else one worker of Envoy, would take a whole core.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from http import HTTPStatus
from pathlib import Path
from statistics import median
from typing import NamedTuple

import uvloop

from bench.llm_routing.cpu import answer_at_once, cpu_seconds, make_bodies
from bench.llm_routing.routers import Site, start_envoys
from bench.llm_routing.servers import HttpServer
from bench.plain_fleets.servers import JOB_PATH, QueueingServer
from bench.real.clients import own_cpu_seconds, run_serve
from bench.report import Report
from lab.connections import Client
from lab.llm.api import CHAT_PATH
from lab.process import LabError, Process

CLIENTS = 32
"""Enough to keep a gateway busy while the responses are on their way."""
ROUNDS = 5
CLASSIFIER_SERVERS = 8
CLASSIFIER_BYTES = 200
CLASSIFIER_REQUESTS_PER_ROUND = 3000
"""Rounds of a few seconds let all gateways see about the same load on the machine."""
CHAT_SERVERS = 4
CHAT_KB = 30
CHAT_BATCHES_PER_ROUND = 5
"""Calls of `make_bodies` for a round of about the same length."""
BALANCERS = ("picker", "envoy")
PLAIN_ENVOY = "plain Envoy"


class Traffic(NamedTuple):
    """One kind of request, with a function that returns the bodies for a round."""

    name: str
    path: str
    make_round: Callable[[int], list[bytes]]


class Gateway(NamedTuple):
    """A running gateway. With a picker, that is the process itself, and Envoy is its child."""

    url: str
    process: Process
    has_picker: bool

    def read_cpu_seconds(self) -> tuple[float, float]:
        """Return the CPU time of the picker and of Envoy so far."""
        picker_seconds = own_cpu_seconds(self.process) if self.has_picker else 0.0
        return picker_seconds, cpu_seconds(self.process) - picker_seconds


class Cost(NamedTuple):
    """The CPU time per request in one round, and the rate that was reached."""

    picker_ms: float
    envoy_ms: float
    reached_per_s: float


def make_classifier_round(_: int) -> list[bytes]:
    """Build requests that take their server no time."""
    padding = CLASSIFIER_BYTES - len(json.dumps({"seconds": 0, "text": ""}))
    return [json.dumps({"seconds": 0, "text": "x" * padding}).encode()] * CLASSIFIER_REQUESTS_PER_ROUND


def make_chat_round(round_number: int) -> list[bytes]:
    """Build chats that share no text with those of another round."""
    first = round_number * CHAT_BATCHES_PER_ROUND
    return [body for number in range(first, first + CHAT_BATCHES_PER_ROUND) for body in make_bodies(CHAT_KB, number)]


CLASSIFIER = Traffic(f"classifier, {CLASSIFIER_BYTES} bytes", JOB_PATH, make_classifier_round)
CHAT = Traffic(f"chat, {CHAT_KB} kB", CHAT_PATH, make_chat_round)


async def measure_round(gateway: Gateway, path: str, bodies: Sequence[bytes]) -> Cost:
    """Send all bodies from `CLIENTS` clients. Raise `LabError` if a request fails."""
    client = Client(path)
    unsent = iter(bodies)

    async def send() -> None:
        for body in unsent:
            if (status := await client.post(gateway.url, body)) != HTTPStatus.OK:
                raise LabError(f"{gateway.url} answered with status {status}")

    started_at = time.monotonic()
    before = gateway.read_cpu_seconds()
    await asyncio.gather(*(send() for _ in range(CLIENTS)))
    seconds = time.monotonic() - started_at
    after = gateway.read_cpu_seconds()
    client.close()
    picker_ms, envoy_ms = (1000 * (end - start) / len(bodies) for start, end in zip(before, after, strict=True))
    return Cost(picker_ms, envoy_ms, len(bodies) / seconds)


def start_gateways(site: Site) -> dict[str, Gateway]:
    """Start `serve` with each balancer, and a plain Envoy."""
    gateways = {}
    for balancer in BALANCERS:
        serve = site.stack.enter_context(run_serve(site.folder, site.servers, f"--balancer={balancer}"))
        gateways[balancer] = Gateway(serve.url, serve.process, has_picker=True)
    (envoy,) = start_envoys(site, 1)
    gateways[PLAIN_ENVOY] = Gateway(envoy.url, envoy.processes[0], has_picker=False)
    return gateways


async def measure_traffic(report: Report, traffic: Traffic, urls: Sequence[str]) -> None:
    """Add a row for each gateway, with the medians of the rounds after a warm-up."""
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder, ExitStack() as stack:
        gateways = await asyncio.to_thread(start_gateways, Site(urls, Path(folder), stack))
        rounds: dict[str, list[Cost]] = {name: [] for name in gateways}
        for round_number in range(ROUNDS + 1):
            bodies = traffic.make_round(round_number)
            for name, gateway in gateways.items():
                rounds[name].append(await measure_round(gateway, traffic.path, bodies))
    for name, costs in rounds.items():
        after_warm_up = costs[1:]
        cost = Cost(*map(median, zip(*after_warm_up, strict=True)))
        limiting_ms = cost.picker_ms if name == "picker" else cost.envoy_ms
        report.row(request=traffic.name, balancer=name, **cost._asdict(), ceiling_per_s=1000 / limiting_ms)


async def measure(report: Report) -> None:
    """Start the servers for each kind of request, and measure it."""
    async with AsyncExitStack() as stack:
        classifiers = [QueueingServer(speed=1.0, slots=CLIENTS) for _ in range(CLASSIFIER_SERVERS)]
        urls = [f"http://{await stack.enter_async_context(server.listen())}" for server in classifiers]
        await measure_traffic(report, CLASSIFIER, urls)
    engines = [HttpServer(answer_at_once) for _ in range(CHAT_SERVERS)]
    for engine in engines:
        await engine.listen()
    await measure_traffic(report, CHAT, [engine.url for engine in engines])


def main(argv: list[str]) -> int:
    argparse.ArgumentParser("python -m bench request-cost", description=__doc__).parse_args(argv)
    report = Report(f"CPU time per request with {CLIENTS} clients, median of the rounds")
    uvloop.run(measure(report))
    return report.finish()
