"""Compare the routers' CPU time per request, by the size of the prompt.

Requests are sent one at a time to four servers that answer at once. Every second prompt extends the one before it, and
the others are new. The routers take turns in short rounds, so that a change in the machine's load affects all alike.

Trimtab's figure covers Envoy and the picker, including the picker's exchange with Redis but not Redis itself.
vllm-router's does not cover the tokenization that it asks of the servers.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from math import ceil
from pathlib import Path
from statistics import median

from bench.llm_routing.routers import ENVOY, PREVIOUS, SMG, TRIMTAB, VLLM_ROUTER, Instance, Site
from bench.llm_routing.servers import Arrival, HttpServer
from bench.llm_routing.setups import DEFAULT, Setup
from bench.llm_routing.workloads import FLEET_SIZE, WORKLOADS
from bench.report import Report
from lab.connections import Client
from lab.llm.api import CHAT_PATH, ResponseStream
from lab.llm.prompts import BLOCK_TOKENS, WORD_BYTES, chain_blocks, chat_body
from lab.process import LabError, Process
from lab.throttle import process_tree

SETTINGS = {TRIMTAB: DEFAULT, PREVIOUS: DEFAULT, ENVOY: DEFAULT, VLLM_ROUTER: "cache_aware", SMG: "cache_aware"}
PICKERS = {TRIMTAB: "picker", PREVIOUS: "previous picker"}
MAX_PICKER_RATIO = 1.1
REQUESTS_PER_ROUND = {2: 300, 30: 200, 400: 40}
"""By prompt size in kB."""
ROUNDS = 7
MAX_CPU_RATIO = {VLLM_ROUTER: 1.0, SMG: 1.5}
CHECKED_SIZES_KB = (30, 400)


def answer_at_once(arrival: Arrival) -> None:
    """Send a whole response without simulating it."""
    stream = ResponseStream(arrival.writer)
    stream.send_first_token()
    stream.finish()


def make_bodies(size_kb: int, round_number: int) -> list[bytes]:
    """Build one round's requests, in pairs that share the first nine tenths of the prompt, in whole blocks."""
    tokens = size_kb * 1000 // WORD_BYTES
    block_count = ceil(tokens / BLOCK_TOKENS)
    shared_count = round(0.9 * block_count)
    bodies = []
    for number in range(REQUESTS_PER_ROUND[size_kb]):
        labels = [number // 2] * shared_count + [number] * (block_count - shared_count)
        blocks = chain_blocks(labels, f"{size_kb} kB, round {round_number}")
        bodies.append(chat_body(number, blocks, tokens, output_tokens=2))
    return bodies


def cpu_seconds(process: Process) -> float:
    """Return the CPU time of a process and its children so far, including that of threads which have exited."""
    pids = process_tree(process.pid)
    # This is the ID that clock_getcpuclockid(3) returns on Linux. Python has no wrapper for it.
    return sum(time.clock_gettime((~pid << 3) | 2) for pid in pids)


async def measure_round(router: str, instance: Instance, bodies: list[bytes]) -> list[float]:
    """Send the requests, and return the CPU time per request of each of the router's processes, in milliseconds.

    Raises:
        LabError: a request failed.
    """
    client = Client(CHAT_PATH)
    before = [cpu_seconds(process) for process in instance.processes]
    for body in bodies:
        if (status := await client.post(instance.url, body)) != 200:
            raise LabError(f"{router} answered with status {status}")
    await asyncio.sleep(0.1)  # includes the work that a router defers
    client.close()
    after = [cpu_seconds(process) for process in instance.processes]
    return [1000 * (end - start) / len(bodies) for start, end in zip(before, after, strict=True)]


async def measure_routers(routers: Sequence[str], folder: Path, stack: ExitStack) -> dict[tuple[str, int], list[float]]:
    """Return each round's CPU milliseconds per request, by router and prompt size."""
    servers = [HttpServer(answer_at_once) for _ in range(FLEET_SIZE)]
    for server in servers:
        await server.listen()
    site = Site([server.url for server in servers], folder, stack)
    setups = [Setup(router, 1, SETTINGS[router]) for router in routers]
    instances = {setup.router: (await asyncio.to_thread(setup.start, site, WORKLOADS["chats"]))[0] for setup in setups}
    samples = defaultdict(list)
    for round_number in range(ROUNDS + 1):
        for size_kb in REQUESTS_PER_ROUND:
            bodies = make_bodies(size_kb, round_number)
            for router, instance in instances.items():
                cpu_ms = await measure_round(router, instance, bodies)
                if round_number:  # the first round is a warm-up
                    samples[router, size_kb].append(sum(cpu_ms))
                    if router in PICKERS:
                        samples[PICKERS[router], size_kb].append(cpu_ms[-1])
    return samples


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench router-cpu", description=__doc__)
    parser.add_argument("--routers", nargs="+", choices=SETTINGS, default=tuple(SETTINGS))
    routers = list(dict.fromkeys(parser.parse_args(argv).routers))
    report = Report("router CPU time per request, median of the rounds")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder, ExitStack() as stack:
        samples = asyncio.run(measure_routers(routers, Path(folder), stack))
    for router in dict.fromkeys(router for router, _ in samples):
        report.row(router=router, **{f"{size} kB, ms": median(samples[router, size]) for size in REQUESTS_PER_ROUND})
    checks = [(TRIMTAB, peer, limit, CHECKED_SIZES_KB) for peer, limit in MAX_CPU_RATIO.items()]
    checks.append((PICKERS[TRIMTAB], PICKERS[PREVIOUS], MAX_PICKER_RATIO, tuple(REQUESTS_PER_ROUND)))
    for router, other, limit, sizes_kb in checks:
        for size_kb in sizes_kb:
            rounds = list(zip(samples[router, size_kb], samples[other, size_kb], strict=False))
            if rounds:  # both were selected
                ratio = median(ours / theirs for ours, theirs in rounds)
                report.check(f"{size_kb} kB: {router} / {other}", ratio, f"<= {limit}", ratio <= limit)
    return report.finish()
