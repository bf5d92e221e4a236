"""Measure what polling costs real vLLM and the picker, and check that the engine state follows vLLM's queue.

vLLM's cost is the rate of readings in its access log, times the CPU time of one reading while it is idle. The picker's
is its CPU time above idle while 160 sleeping servers, which serve vLLM's real page, each run long requests.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from uuid import uuid4

import requests

from bench.real.clients import own_cpu_seconds, run_serve
from bench.real.sleeping import MODEL, SleepingServer, sleeping_servers
from bench.real.withheld import TIMEOUT_SECONDS, chat, start_vllm, write_model
from bench.report import Report
from lab.ports import free_port
from lab.process import Process, http_ready
from lab.redis import RedisServer

SETTLE_SECONDS = 4.0
MEASURE_SECONDS = 15.0
"""One period of `serve`'s own inspection of the servers, which also reads their metrics."""
SAMPLE_READINGS = 100
FLEET_SIZE = 160
MAX_VLLM_PERCENT = 3.0
MAX_PICKER_PERCENT = 15.0


def measure_core_percent(process: Process) -> float:
    """Return the part of a core that a process takes from now on."""
    before = own_cpu_seconds(process)
    time.sleep(MEASURE_SECONDS)
    return 100 * (own_cpu_seconds(process) - before) / MEASURE_SECONDS


def read_gauge(url: str, name: str) -> float | None:
    """Return the first value of a metric."""
    match = re.search(rf"(?m)^{name}\{{.*\}} (\S+)$", requests.get(f"{url}/metrics", timeout=TIMEOUT_SECONDS).text)
    return float(match[1]) if match else None


@contextmanager
def long_requests(urls: Sequence[str]) -> Iterator[None]:
    """Keep one request in flight for each entry, and give the gateways time to notice."""
    with ExitStack() as stack:
        for url in urls:
            body = {"model": MODEL, "messages": [{"role": "user", "content": uuid4().hex}], "max_tokens": 8000}
            connection = stack.enter_context(closing(HTTPConnection(url.removeprefix("http://"), timeout=30)))
            connection.request("POST", "/v1/chat/completions", json.dumps(body), {"Content-Type": "application/json"})
        time.sleep(SETTLE_SECONDS)
        yield


def measure_reading(vllm: Process, url: str) -> float:
    """Return the CPU time that one reading takes from vLLM's API server, with keep-alive and no compression."""
    before = own_cpu_seconds(vllm)
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=TIMEOUT_SECONDS)) as connection:
        for _ in range(SAMPLE_READINGS):
            connection.request("GET", "/metrics")
            connection.getresponse().read()
    return (own_cpu_seconds(vllm) - before) / SAMPLE_READINGS


def measure_vllm(report: Report, folder: Path, vllm: Process, url: str) -> None:
    """Keep vLLM busy through three gateways, with and without Redis."""
    reading_seconds = measure_reading(vllm, url)
    with RedisServer.start(folder / "redis") as redis:
        for name, flags in {"with Redis": [f"--redis-url={redis.url}"], "without Redis": []}.items():
            with ExitStack() as stack:
                gateways = [stack.enter_context(run_serve(folder, [url], *flags)) for _ in range(3)]
                stack.enter_context(long_requests([gateway.url for gateway in gateways] * 4))
                before = vllm.log.read_text().count("GET /metrics")
                time.sleep(MEASURE_SECONDS)
                rate = (vllm.log.read_text().count("GET /metrics") - before) / MEASURE_SECONDS
            percent = 100 * rate * reading_seconds
            report.row(process=f"vLLM, {name}", readings_per_s=rate, ms_each=1000 * reading_seconds, core_pct=percent)
            report.check(
                f"vLLM {name}, % of a core", percent, f"<= {MAX_VLLM_PERCENT}", 0 < percent <= MAX_VLLM_PERCENT
            )


def check_state(report: Report, folder: Path, url: str) -> None:
    """Compare the gateway's state with vLLM's gauges, as direct traffic makes a queue and ends."""
    with run_serve(folder, [url]) as gateway, long_requests([gateway.url] * 20):
        for direct in (25, 0):
            with long_requests([url] * direct):
                for name in ("running", "waiting"):
                    actual = read_gauge(url, f"vllm:num_requests_{name}")
                    known = read_gauge(gateway.url, f"trimtab_gateway_server_{name}_requests")
                    agrees = known is not None and abs(known - actual) <= 1
                    report.check(f"{name} with {direct} direct requests", known, f"{actual:g}, as in vLLM", agrees)


def measure_picker(report: Report, folder: Path, servers: Sequence[SleepingServer]) -> None:
    """Keep all servers busy through one gateway."""
    with run_serve(folder, [each.url for each in servers]) as gateway, ExitStack() as stack:
        time.sleep(SETTLE_SECONDS)
        idle_percent = measure_core_percent(gateway.process)
        stack.enter_context(long_requests([gateway.url] * 4 * len(servers)))
        readings_before = sum(server.readings for server in servers)
        percent = measure_core_percent(gateway.process) - idle_percent
        rate = (sum(server.readings for server in servers) - readings_before) / MEASURE_SECONDS
        busy = sum(server.in_flight > 0 for server in servers)
    report.row(process="picker, idle", core_pct=idle_percent)
    report.row(process="picker, added", readings_per_s=rate, ms_each=10 * percent / rate, core_pct=percent)
    report.check("busy servers", busy, str(len(servers)), busy == len(servers))
    report.check("picker, % of a core", percent, f"<= {MAX_PICKER_PERCENT}", percent <= MAX_PICKER_PERCENT)


async def measure_large_fleet(report: Report, folder: Path, page: bytes) -> None:
    """Measure the picker in a thread, while the event loop runs the servers."""
    async with sleeping_servers(FLEET_SIZE, page) as servers:
        await asyncio.to_thread(measure_picker, report, folder, servers)


def main(argv: list[str]) -> int:
    argparse.ArgumentParser("python -m bench polling", description=__doc__).parse_args(argv)
    report = Report("the cost of polling")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as name:
        folder = Path(name)
        port = free_port()
        url = f"http://127.0.0.1:{port}"
        with start_vllm(write_model(folder), folder, port, PYTHONUNBUFFERED="1") as vllm:
            vllm.wait_ready(http_ready(f"{url}/health"), TIMEOUT_SECONDS)
            chat(url)  # the first request is slow, and adds series
            page = requests.get(f"{url}/metrics", timeout=TIMEOUT_SECONDS).content
            measure_vllm(report, folder, vllm, url)
            check_state(report, folder, url)
        asyncio.run(measure_large_fleet(report, folder, page))
    return report.finish()
