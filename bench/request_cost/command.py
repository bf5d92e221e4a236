"""Measure the CPU time of a request in `trimtab serve`, beside smg, vllm-router, a plain Envoy and another revision.

All proxies share the same mock servers, and take short turns with the same requests. A ratio is the median of those
in each round, which cancels most changes in the machine's load. The ceiling is the rate at which the picker would take
a whole core. Redis's own CPU time does not count, nor does the tokenization that vllm-router asks of the servers.
The added latency is relative to calling a server directly, and the memory is resident after the last round.
"""

import argparse
import asyncio
import json
import resource
import shlex
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from http import HTTPStatus
from math import ceil
from pathlib import Path
from random import Random
from statistics import fmean, median, quantiles
from typing import NamedTuple

import uvloop

from bench.capacity.routers import SMG, TRIMTAB, VLLM_ROUTER, Site, start_envoys, start_smgs, start_vllm_routers
from bench.capacity.servers import Arrival, HttpServer
from lab.clients.http1 import Client
from lab.mocks.llm.api import CHAT_PATH, ApiServer, ResponseStream, write_response
from lab.mocks.llm.profile import ENGINE
from lab.mocks.llm.prompts import BLOCK_TOKENS, WORD_BYTES, chain_blocks, chat_body
from lab.process import LabError, wait_until
from lab.real_servers.throttle import process_tree
from lab.redis import RedisServer
from lab.revisions import ROOT, extract_revision, trimtab_command
from lab.serve import Serve
from lab.simulations.arguments import positive
from lab.simulations.report import Report

PEERS = {SMG: start_smgs, VLLM_ROUTER: start_vllm_routers}
PREDICT_PATH = "/predict"
SHARED_PROMPT_SHARE = 0.9
"""Each pair of chats shares this much of its prompt, so that a router's prefix index both hits and grows."""
TOKEN_SECONDS = 0.002
"""The pause before each of a stream's two tokens. Without it, a proxy reads the whole response at once."""
SETTLE_SECONDS = 0.03
"""The end of a turn, for work that a proxy defers. A longer one adds more of its idle cost."""
WARM_UP_ROUNDS = 3
MIN_ROUNDS = 5
"""Measured even if the time is up, because a single round can be off by half."""
MAX_COST_RATIO = 1.1
"""More CPU time than this, relative to the revision of `--beside`, is a regression and not noise."""
TIMEOUT_SECONDS = 60.0


class Workload(NamedTuple):
    """One kind of request from clients in a closed loop. `turn_requests` take Trimtab about 0.15 s."""

    path: str
    size_bytes: int
    clients: int
    turn_requests: int
    has_redis: bool = False

    def make_bodies(self, round_number: int) -> list[bytes]:
        """Build the requests of one round. Its chats share no text with those of another."""
        if self.path == PREDICT_PATH:
            return [json.dumps({"text": "x" * self.size_bytes}).encode()] * self.turn_requests
        tokens = self.size_bytes // WORD_BYTES
        block_count = ceil(tokens / BLOCK_TOKENS)
        shared_count = round(SHARED_PROMPT_SHARE * block_count)
        bodies = []
        for number in range(self.turn_requests):
            labels = [number // 2] * shared_count + [number] * (block_count - shared_count)
            bodies.append(chat_body(number, chain_blocks(labels, str(round_number)), tokens, output_tokens=2))
        return bodies


WORKLOADS = {
    "lone-chat": Workload(CHAT_PATH, 2000, clients=1, turn_requests=20, has_redis=True),
    "busy-chats": Workload(CHAT_PATH, 30_000, clients=16, turn_requests=64),
    "small": Workload(PREDICT_PATH, 200, clients=16, turn_requests=160),
}


class Proxy(NamedTuple):
    """A running proxy. If its requests pass through a picker, that is the process itself, and Envoy is its child."""

    url: str
    pid: int
    has_picker: bool = False


class Cost(NamedTuple):
    """The CPU time per request in one turn, of all of a proxy's processes and of its main one, and its latency."""

    total_ms: float
    main_ms: float
    latency_ms: float


class Round(NamedTuple):
    """Each proxy's cost for the same requests, and their mean latency without a proxy."""

    costs: dict[str, Cost]
    direct_latency_ms: float


class Classifier(ApiServer):
    """A server without metrics or a model list, which answers at once."""

    def respond(self, path: str, body: bytes, writer: asyncio.StreamWriter) -> None:  # noqa: ARG002 - an override
        status = HTTPStatus.OK if path in (PREDICT_PATH, "/health") else HTTPStatus.NOT_FOUND
        write_response(writer, b'{"label": "positive", "score": 0.98}', status)


def stream_answer(arrival: Arrival) -> None:
    """Stream two tokens, without simulating an engine."""
    stream = ResponseStream(arrival.writer)
    loop = asyncio.get_running_loop()
    loop.call_later(TOKEN_SECONDS, stream.send_first_token)
    loop.call_later(2 * TOKEN_SECONDS, stream.finish)


def read_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process so far, including that of threads which have exited."""
    # This is the ID that clock_getcpuclockid(3) returns on Linux. Python has no wrapper for it.
    return time.clock_gettime((~pid << 3) | 2)


def read_resident_mib(pid: int) -> float:
    """Return the resident memory of a process and its descendants."""
    pages = sum(int(Path(f"/proc/{each}/statm").read_text().split()[1]) for each in process_tree(pid))
    return pages * resource.getpagesize() / 2**20


def start_serve(site: Site, workload: Workload, source: Path, *flags: str, balancer: str = "picker") -> Proxy:
    """Start `serve` from a source tree, and wait until it has identified all servers."""
    folder = Path(tempfile.mkdtemp(dir=site.folder))
    arguments = [*site.servers, f"--balancer={balancer}", *flags]
    if workload.has_redis:
        redis = site.stack.enter_context(RedisServer.start(folder))
        arguments.append(f"--redis-url={redis.url}")
    serve = site.stack.enter_context(Serve(folder / "serve.log", *arguments, trimtab=trimtab_command(source)))
    wait_until(lambda: serve.output().count("is up") >= len(site.servers), TIMEOUT_SECONDS, "all servers to be up")
    return Proxy(serve.url, serve.process.pid, has_picker=balancer == "picker")


def start_proxies(site: Site, workload: Workload, options: argparse.Namespace) -> dict[str, Proxy]:
    """Start every proxy that can route a workload."""
    proxies = {TRIMTAB: start_serve(site, workload, ROOT)}
    if options.beside:
        source = extract_revision(options.beside, site.folder / "revision")
        proxies[options.beside] = start_serve(site, workload, source)
    if options.flags:
        proxies["with --flags"] = start_serve(site, workload, ROOT, *options.flags)
    proxies["--balancer envoy"] = start_serve(site, workload, ROOT, balancer="envoy")
    peers = options.peers if workload.path == CHAT_PATH else ()
    instances = {name: PEERS[name](site, 1, flags=["--policy=cache_aware"]) for name in peers}
    instances["plain Envoy"] = start_envoys(site, 1)
    return proxies | {name: Proxy(each.url, each.processes[0].pid) for name, (each,) in instances.items()}


async def send_all(name: str, url: str, client: Client, bodies: Sequence[bytes], concurrency: int) -> float:
    """Send all bodies to a URL, and return their mean latency in ms. Raise `LabError` if a request fails."""
    unsent = iter(bodies)
    latencies = []

    async def send() -> None:
        for body in unsent:
            sent_at = time.perf_counter()
            if (status := await client.post(url, body)) != HTTPStatus.OK:
                raise LabError(f"{name} answered with status {status}")
            latencies.append(time.perf_counter() - sent_at)

    try:
        await asyncio.wait_for(asyncio.gather(*(send() for _ in range(concurrency))), TIMEOUT_SECONDS)
    except (OSError, EOFError) as error:
        raise LabError(f"{name} did not answer: {error!r}") from error
    return 1000 * fmean(latencies)


async def measure_turn(name: str, proxy: Proxy, client: Client, bodies: Sequence[bytes], concurrency: int) -> Cost:
    """Send all bodies through one proxy, and return what a request has cost."""
    before = {pid: read_cpu_seconds(pid) for pid in process_tree(proxy.pid)}
    latency_ms = await send_all(name, proxy.url, client, bodies, concurrency)
    await asyncio.sleep(SETTLE_SECONDS)
    used_ms = {pid: 1000 * (read_cpu_seconds(pid) - seconds) / len(bodies) for pid, seconds in before.items()}
    return Cost(sum(used_ms.values()), used_ms[proxy.pid], latency_ms)


async def measure_rounds(proxies: dict[str, Proxy], server_url: str, workload: Workload, seconds: float) -> list[Round]:
    """Return the rounds after the warm-up. The order of the turns changes with each round."""
    rounds: list[Round] = []
    deadline = time.monotonic() + seconds
    with closing(Client(workload.path)) as client:
        while len(rounds) < WARM_UP_ROUNDS + MIN_ROUNDS or time.monotonic() < deadline:
            bodies = workload.make_bodies(len(rounds))
            order = Random(len(rounds)).sample(list(proxies), len(proxies))
            costs = {name: await measure_turn(name, proxies[name], client, bodies, workload.clients) for name in order}
            direct_latency_ms = await send_all("a mock server", server_url, client, bodies, workload.clients)
            rounds.append(Round(costs, direct_latency_ms))
    return rounds[WARM_UP_ROUNDS:]


async def measure_workload(report: Report, title: str, options: argparse.Namespace) -> None:
    """Add a row for each proxy, and compare the revisions."""
    workload = WORKLOADS[title]
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder, ExitStack() as stack:
        urls = []
        for _ in range(options.servers):
            server = HttpServer(stream_answer) if workload.path == CHAT_PATH else Classifier(ENGINE)
            await server.listen()
            stack.callback(server.close)
            urls.append(server.url)
        proxies = await asyncio.to_thread(start_proxies, Site(urls, Path(folder), stack), workload, options)
        rounds = await measure_rounds(proxies, urls[0], workload, options.seconds)
        memory_mib = {name: read_resident_mib(proxy.pid) for name, proxy in proxies.items()}
    print(f"{title}: {len(rounds)} rounds", flush=True)
    for name, proxy in proxies.items():
        lower, ratio, upper = quantiles(costs[TRIMTAB].total_ms / costs[name].total_ms for costs, _ in rounds)
        cells = {"cpu_ms": median(costs[name].total_ms for costs, _ in rounds), "trimtab/this": ratio}
        cells["memory_mib"] = memory_mib[name]
        if workload.clients == 1:  # with more, the latency is mostly their wait for each other
            cells["added_ms"] = median(costs[name].latency_ms - direct_ms for costs, direct_ms in rounds)
        if proxy.has_picker:
            cells["picker_ms"] = median(costs[name].main_ms for costs, _ in rounds)
            if workload.clients > 1:
                cells["ceiling_per_s"] = 1000 / cells["picker_ms"]
        report.row(workload=title, proxy=name, **cells)
        if name == options.beside:
            label = f"{title}: CPU time relative to {name} (quartiles {lower:.2f} and {upper:.2f})"
            report.check_timing(label, ratio, f"<= {MAX_COST_RATIO}", ratio <= MAX_COST_RATIO)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench request-cost", description=__doc__)
    parser.add_argument("--beside", metavar="REVISION", help="also run this Git revision, and compare the CPU times")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), help="default: all")
    parser.add_argument("--peers", nargs="*", choices=PEERS, default=list(PEERS), help="default: both; empty for none")
    parser.add_argument("--seconds", type=positive(float), default=50.0, help="for each workload; default: 50")
    parser.add_argument("--servers", type=positive(int), default=4, help="default: 4")
    parser.add_argument("--flags", type=shlex.split, help="also run `serve` with these, as in --flags='--slo ttft=2s'")
    options = parser.parse_args(argv)
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))  # a large fleet needs many sockets
    report = Report("CPU time per request, as medians of the rounds")
    for title in options.workloads:
        uvloop.run(measure_workload(report, title, options))
    return report.finish()
