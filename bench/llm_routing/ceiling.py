"""Measure the CPU time of `trimtab serve` in front of 4 and 1,000 servers, idle and under a steady load of chats.

The servers answer at once, and report metrics as vLLM does. The ceiling is the rate at which the picker would take a
whole core. It is a low estimate for a large fleet, whose readings do not grow in proportion to the requests.
"""

from __future__ import annotations

import argparse
import asyncio
import resource
import tempfile
import time
from collections.abc import Awaitable, Sequence
from contextlib import ExitStack
from pathlib import Path

import uvloop

from bench.arguments import positive
from bench.llm_routing.cpu import answer_at_once, cpu_seconds, make_bodies
from bench.llm_routing.servers import HttpServer
from bench.real.clients import own_cpu_seconds, run_serve
from bench.report import Report
from lab.connections import Client
from lab.llm.api import CHAT_PATH
from lab.process import LabError, Process

SETTLE_SECONDS = 20.0
MEASURE_SECONDS = 30.0
WARM_UP_SECONDS = 5.0
CHAT_KB = 2
MAX_IDLE_PERCENT = 5.0
MIN_CHATS_PER_SECOND = 500.0


async def send_chats(url: str, bodies: Sequence[bytes], rate: float) -> None:
    """Send chats at a fixed rate, whether or not the earlier ones were answered."""
    client = Client(CHAT_PATH)
    started_at = time.monotonic()
    tasks = []
    for number, body in enumerate(bodies):
        await asyncio.sleep(started_at + number / rate - time.monotonic())
        tasks.append(asyncio.create_task(client.post(url, body)))
    statuses = set(await asyncio.gather(*tasks))
    client.close()
    if statuses != {200}:
        raise LabError(f"the gateway answered with the statuses {statuses}")


async def measure_percent(gateway: Process, work: Awaitable[None]) -> tuple[float, float]:
    """Return the parts of a core that the picker and Envoy take during some work."""
    started_at = time.monotonic()
    picker_before = own_cpu_seconds(gateway)
    total_before = cpu_seconds(gateway)
    await work
    scale = 100.0 / (time.monotonic() - started_at)
    picker_seconds = own_cpu_seconds(gateway) - picker_before
    return scale * picker_seconds, scale * (cpu_seconds(gateway) - total_before - picker_seconds)


async def measure_fleet(report: Report, folder: Path, size: int, rate: float) -> None:
    """Add the row and the checks for one fleet."""
    servers = [HttpServer(answer_at_once) for _ in range(size)]
    for server in servers:
        await server.listen()
    warm_up = round(rate * WARM_UP_SECONDS)
    count = warm_up + round(rate * MEASURE_SECONDS)
    bodies: list[bytes] = []
    while len(bodies) < count:
        bodies += make_bodies(CHAT_KB, len(bodies))
    with ExitStack() as stack:
        gateway = await asyncio.to_thread(stack.enter_context, run_serve(folder, [each.url for each in servers]))
        await asyncio.sleep(SETTLE_SECONDS)
        idle_percent, _ = await measure_percent(gateway.process, asyncio.sleep(MEASURE_SECONDS))
        await send_chats(gateway.url, bodies[:warm_up], rate)
        picker, envoy = await measure_percent(gateway.process, send_chats(gateway.url, bodies[warm_up:count], rate))
    ceiling = 100.0 * rate / picker
    report.row(servers=size, idle_pct=idle_percent, picker_pct=picker, envoy_pct=envoy, ceiling_per_s=ceiling)
    report.check(f"{size} servers: idle %", idle_percent, f"<= {MAX_IDLE_PERCENT}", idle_percent <= MAX_IDLE_PERCENT)
    report.check(f"{size} servers: chats/s", ceiling, f">= {MIN_CHATS_PER_SECOND}", ceiling >= MIN_CHATS_PER_SECOND)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench gateway-ceiling", description=__doc__)
    parser.add_argument("--servers", type=positive(int), nargs="+", default=[4, 1000], help="default: 4 1000")
    parser.add_argument("--rate", type=positive(float), default=200.0, help="chats per second; default: 200")
    options = parser.parse_args(argv)
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    report = Report(f"one gateway at {options.rate:g} chats/s of {CHAT_KB} kB")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder:
        for size in options.servers:
            uvloop.run(measure_fleet(report, Path(folder), size, options.rate))
    return report.finish()
