"""Measure what a request costs `trimtab serve` under full load, with each `--balancer`, beside a plain Envoy.

32 clients send requests in a closed loop to servers that answer at once: those of a classifier to eight plain servers,
and chats to four LLM servers. The gateways take turns in short rounds. The clients and the servers share the machine,
so the ceiling is derived: it is the rate at which the picker, or else one worker of Envoy, would take a whole core.
A second classifier puts a fresh random id into each response, which no later request names.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from statistics import median
from typing import NamedTuple

import uvloop

from bench.llm_routing.cpu import answer_at_once, cpu_seconds, make_bodies
from bench.llm_routing.routers import Site, start_envoys
from bench.llm_routing.servers import HttpServer
from bench.real.clients import own_cpu_seconds
from bench.report import Report
from bench.revisions import ROOT, extract_revision, trimtab_command
from lab.connections import Client
from lab.http1 import CONNECTION_ERRORS, encode_message, read_message
from lab.llm.api import CHAT_PATH
from lab.process import LabError, Process, wait_until
from lab.serve import Serve

CLIENTS = 32
"""Enough to keep a gateway busy while the responses are on their way."""
ROUNDS = 5
CLASSIFIER_SERVERS = 8
CLASSIFIER_PATH = "/predict"
CLASSIFIER_BYTES = 200
CLASSIFIER_REQUESTS_PER_ROUND = 3000
"""Rounds of a few seconds let all gateways see about the same load on the machine."""
CHAT_SERVERS = 4
CHAT_KB = 30
CHAT_BATCHES_PER_ROUND = 5
"""Calls of `make_bodies` for a round of about the same length."""
BALANCERS = ("picker", "envoy")
PLAIN_ENVOY = "plain Envoy"
MAX_COST_RATIO = 1.1
"""The CPU time that a request may take, relative to the revision of `--beside`."""
TIMEOUT_SECONDS = 60.0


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

    @property
    def total_ms(self) -> float:
        """The CPU time of both processes."""
        return self.picker_ms + self.envoy_ms


async def classify(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, issues_ids: bool) -> None:
    """Answer a connection's requests at once, optionally with a fresh random id in each response."""
    with closing(writer), suppress(*CONNECTION_ERRORS, asyncio.CancelledError):
        while True:
            head, _ = await read_message(reader)
            status = "200 OK" if head.split(maxsplit=2)[1].decode() in (CLASSIFIER_PATH, "/health") else "404 Not Found"
            result = {"id": str(uuid.uuid4()), "label": "positive", "score": 0.98} if issues_ids else {}
            writer.write(encode_message(f"HTTP/1.1 {status}", json.dumps(result)))


def make_classifier_round(_: int) -> list[bytes]:
    """Build requests that take their server no time."""
    padding = CLASSIFIER_BYTES - len(json.dumps({"seconds": 0, "text": ""}))
    return [json.dumps({"seconds": 0, "text": "x" * padding}).encode()] * CLASSIFIER_REQUESTS_PER_ROUND


def make_chat_round(round_number: int) -> list[bytes]:
    """Build chats that share no text with those of another round."""
    first = round_number * CHAT_BATCHES_PER_ROUND
    return [body for number in range(first, first + CHAT_BATCHES_PER_ROUND) for body in make_bodies(CHAT_KB, number)]


CLASSIFIER = Traffic(f"classifier, {CLASSIFIER_BYTES} bytes", CLASSIFIER_PATH, make_classifier_round)
CLASSIFIER_WITH_IDS = CLASSIFIER._replace(name="classifier, fresh ids")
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


def start_serve(site: Site, balancer: str, source: Path) -> Gateway:
    """Start `serve` from a source tree, and wait until it has identified all servers."""
    trimtab = trimtab_command(source)
    log = site.folder / f"{source.name}-{balancer}.log"
    serve = site.stack.enter_context(Serve(log, *site.servers, f"--balancer={balancer}", trimtab=trimtab))
    wait_until(lambda: serve.output().count("is up") >= len(site.servers), TIMEOUT_SECONDS, "all servers to be up")
    return Gateway(serve.url, serve.process, has_picker=True)


def start_gateways(site: Site, revision: str | None) -> dict[str, Gateway]:
    """Start `serve` with each balancer, also from another revision if there is one, and a plain Envoy."""
    other_source = extract_revision(revision, site.folder / "other-revision") if revision else None
    gateways = {}
    for balancer in BALANCERS:
        gateways[balancer] = start_serve(site, balancer, ROOT)
        if other_source:
            gateways[f"{balancer} at {revision}"] = start_serve(site, balancer, other_source)
    (envoy,) = start_envoys(site, 1)
    gateways[PLAIN_ENVOY] = Gateway(envoy.url, envoy.processes[0], has_picker=False)
    return gateways


async def measure_traffic(report: Report, traffic: Traffic, urls: Sequence[str], options: argparse.Namespace) -> None:
    """Add a row for each gateway, with the medians of the rounds after a warm-up, and compare the revisions."""
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder, ExitStack() as stack:
        gateways = await asyncio.to_thread(start_gateways, Site(urls, Path(folder), stack), options.beside)
        rounds: dict[str, list[Cost]] = {name: [] for name in gateways}
        for round_number in range(options.rounds + 1):
            bodies = traffic.make_round(round_number)
            for name in sorted(gateways, reverse=round_number % 2 == 0):
                cost = await measure_round(gateways[name], traffic.path, bodies)
                if round_number:
                    rounds[name].append(cost)
    for name, costs in rounds.items():
        cost = Cost(*map(median, zip(*costs, strict=True)))
        limiting_ms = cost.picker_ms if name.startswith("picker") else cost.envoy_ms
        report.row(request=traffic.name, balancer=name, **cost._asdict(), ceiling_per_s=1000 / limiting_ms)
        if others := rounds.get(f"{name} at {options.beside}"):
            ratio = median(ours.total_ms / theirs.total_ms for ours, theirs in zip(costs, others, strict=True))
            title = f"{traffic.name}, {name}: CPU time relative to {options.beside}"
            report.check(title, ratio, f"<= {MAX_COST_RATIO}", ratio <= MAX_COST_RATIO)


async def measure(report: Report, options: argparse.Namespace) -> None:
    """Start the servers for each kind of request, and measure it."""
    for name, traffic in (("classifier", CLASSIFIER), ("ids", CLASSIFIER_WITH_IDS)):
        if name not in options.requests:
            continue
        async with AsyncExitStack() as stack:
            handle = partial(classify, issues_ids=name == "ids")
            urls = []
            for _ in range(CLASSIFIER_SERVERS):
                listener = stack.enter_context(
                    closing(await asyncio.start_server(handle, "127.0.0.1", 0, backlog=1024))
                )
                urls.append(f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}")
            await measure_traffic(report, traffic, urls, options)
    if "chat" in options.requests:
        engines = [HttpServer(answer_at_once) for _ in range(CHAT_SERVERS)]
        for engine in engines:
            await engine.listen()
        await measure_traffic(report, CHAT, [engine.url for engine in engines], options)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench request-cost", description=__doc__)
    parser.add_argument("--beside", metavar="REVISION", help="also run this Git revision, and compare the CPU times")
    requests = ("classifier", "ids", "chat")
    parser.add_argument("--requests", nargs="+", choices=requests, default=requests)
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"default: {ROUNDS}")
    options = parser.parse_args(argv)
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    report = Report(f"CPU time per request with {CLIENTS} clients, median of the rounds")
    uvloop.run(measure(report, options))
    return report.finish()
