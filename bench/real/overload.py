"""Compare a real server with and without `serve --slo`, below its capacity and above it.

The capacity is measured first, with a closed loop. Poisson arrivals then run at half of it through the gateway, and at
twice it with and without the gateway. Other load on the machine changes the capacity of a server on the CPU.
"""

from __future__ import annotations

import asyncio
import json
import resource
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing
from http import HTTPStatus
from pathlib import Path
from random import Random
from statistics import median
from typing import NamedTuple

from bench.real.clients import run_serve
from bench.report import Report
from lab.connections import Client
from lab.process import LabError

CAPACITY_SECONDS = 10.0
CLIENT_TIMEOUT_SECONDS = 60.0


class Outcome(NamedTuple):
    """One request. `seconds` is the TTFT of a stream, and otherwise the latency."""

    is_refused: bool
    meets_slo: bool
    seconds: float


class Response(NamedTuple):
    """The timing of one response. A whole one has arrived completely after `first_seconds`."""

    is_refused: bool
    first_seconds: float
    rest_seconds: float

    def judge(self, first_limit_seconds: float, rest_limit_seconds: float = CLIENT_TIMEOUT_SECONDS) -> Outcome:
        """Return the outcome under these targets."""
        is_timely = self.first_seconds <= first_limit_seconds and self.rest_seconds <= rest_limit_seconds
        return Outcome(self.is_refused, is_timely and not self.is_refused, self.first_seconds)


class Workload(NamedTuple):
    """One kind of request.

    Attributes:
        slo: the value of `--slo`.
        clients: enough to saturate the server in a closed loop.
        send: sends one request to a URL.
        wait_until_idle: returns once the server has ended the requests that clients have abandoned.
    """

    name: str
    slo: str
    clients: int
    send: Callable[[str, Random], Awaitable[Outcome]]
    wait_until_idle: Callable[[], object] = lambda: None


async def post(url: str, path: str, body: Mapping[str, object]) -> Response:
    """Send one request on a connection of its own."""
    times = [time.monotonic()]
    with closing(Client(path)) as client:
        response = client.post(url, json.dumps(body).encode(), lambda: times.append(time.monotonic()))
        try:
            status = await asyncio.wait_for(response, CLIENT_TIMEOUT_SECONDS)
        except TimeoutError:
            return Response(is_refused=False, first_seconds=CLIENT_TIMEOUT_SECONDS, rest_seconds=0.0)
    times.append(time.monotonic())
    if status not in (HTTPStatus.OK, HTTPStatus.TOO_MANY_REQUESTS):
        raise LabError(f"{url} has answered with status {status}")
    return Response(status == HTTPStatus.TOO_MANY_REQUESTS, times[1] - times[0], times[-1] - times[1])


async def measure_capacity_rps(url: str, workload: Workload) -> float:
    """Return the throughput of a saturated server."""
    random = Random(0)
    outcomes = []
    started_at = time.monotonic()

    async def run_client() -> None:
        while time.monotonic() < started_at + CAPACITY_SECONDS:
            outcomes.append(await workload.send(url, random))

    await asyncio.gather(*(run_client() for _ in range(workload.clients)))
    return len(outcomes) / (time.monotonic() - started_at)


async def offer_load(url: str, workload: Workload, rps: float, seconds: float) -> list[Outcome]:
    """Send requests at random times, which are the same in each run."""
    random = Random(1)

    async def send_after(delay_seconds: float) -> Outcome:
        await asyncio.sleep(delay_seconds)
        return await workload.send(url, random)

    return await asyncio.gather(*(send_after(random.uniform(0.0, seconds)) for _ in range(round(rps * seconds))))


def compare(report: Report, folder: Path, server_url: str, workload: Workload, seconds: float) -> None:
    """Measure the capacity, and run the three phases for `seconds` each."""
    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))  # a connection per queued request
    capacity_rps = asyncio.run(measure_capacity_rps(server_url, workload))

    def run_phase(route: str, url: str, load: float) -> tuple[int, float]:
        outcomes = asyncio.run(offer_load(url, workload, load * capacity_rps, seconds))
        workload.wait_until_idle()
        refused = sum(each.is_refused for each in outcomes)
        within_slo = sum(each.meets_slo for each in outcomes) / len(outcomes)
        report.row(
            responses=workload.name,
            capacity_rps=capacity_rps,
            load=load,
            route=route,
            sent=len(outcomes),
            refused=refused,
            within_slo=within_slo,
            median_s=median(each.seconds for each in outcomes if not each.is_refused),
        )
        return refused, within_slo

    with run_serve(folder, [server_url], f"--slo={workload.slo}") as gateway:
        refused, _ = run_phase("gateway", gateway.url, 0.5)
        shed, protected = run_phase("gateway", gateway.url, 2.0)
    _, direct = run_phase("direct", server_url, 2.0)
    name = workload.name
    report.check(f"{name}: refused at half of the capacity", refused, "0", not refused)
    # Otherwise noise decides the next check, between two runs that both miss the SLO.
    report.check(f"{name}: refused at twice the capacity", shed, "> 0", shed > 0)
    report.check(f"{name}: within the SLO at twice the capacity", protected, f"> {direct:.3g}", protected > direct)
