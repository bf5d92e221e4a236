"""Check admission control on one real vLLM server, for streamed and whole responses.

The capacity is measured first, with a closed loop. Poisson arrivals then run at half of it through `serve --slo`, and
at twice it with and without the gateway. vLLM computes on the CPU, so other load on the machine changes its capacity.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import time
from contextlib import closing
from http import HTTPStatus
from pathlib import Path
from random import Random
from statistics import median
from typing import NamedTuple
from uuid import uuid4

from bench.real.clients import run_serve
from bench.real.polling import read_gauge
from bench.real.sleeping import MODEL
from bench.real.withheld import TIMEOUT_SECONDS, chat, start_vllm, write_model
from bench.report import Report
from lab.connections import Client
from lab.ports import free_port
from lab.process import LabError, http_ready, wait_until

TTFT_SECONDS = 2.0
ITL_SECONDS = 0.1
LATENCY_SECONDS = 4.0
SLO_FLAGS = {
    "streamed": f"--slo=ttft={TTFT_SECONDS:g}s,itl={ITL_SECONDS:g}s",
    "whole": f"--slo=latency={LATENCY_SECONDS:g}s",
}
CAPACITY_SECONDS = 10.0
CLIENT_TIMEOUT_SECONDS = 60.0


class Outcome(NamedTuple):
    """One request. `seconds` is the TTFT of a stream, and otherwise the latency."""

    is_refused: bool
    meets_slo: bool
    seconds: float


class Workload(NamedTuple):
    """Completions without a shared prefix, whose lengths vary by half around these means."""

    is_streamed: bool
    input_tokens: int
    output_tokens: int

    async def send(self, url: str, random: Random) -> Outcome:
        """Send one request, and judge its response."""
        output_tokens = round(self.output_tokens * random.uniform(0.5, 1.5))
        words = [f"unused{digit}" for digit in str(uuid4().int)]  # in the vocabulary, so that vLLM caches none
        words += ["abc"] * (round(self.input_tokens * random.uniform(0.5, 1.5)) - len(words))
        body = {"model": MODEL, "prompt": " ".join(words), "max_tokens": output_tokens, "stream": self.is_streamed}
        times = [time.monotonic()]
        with closing(Client("/v1/completions")) as client:
            response = client.post(url, json.dumps(body).encode(), lambda: times.append(time.monotonic()))
            try:
                status = await asyncio.wait_for(response, CLIENT_TIMEOUT_SECONDS)
            except TimeoutError:
                return Outcome(is_refused=False, meets_slo=False, seconds=CLIENT_TIMEOUT_SECONDS)
        times.append(time.monotonic())
        if status not in (HTTPStatus.OK, HTTPStatus.TOO_MANY_REQUESTS):
            raise LabError(f"{url} has answered with status {status}")
        seconds = times[1] - times[0]
        if self.is_streamed:
            is_timely = seconds <= TTFT_SECONDS and times[-1] - times[1] <= ITL_SECONDS * (output_tokens - 1)
        else:
            is_timely = seconds <= LATENCY_SECONDS
        is_refused = status == HTTPStatus.TOO_MANY_REQUESTS
        return Outcome(is_refused, is_timely and not is_refused, seconds)


async def measure_capacity_rps(url: str, workload: Workload, slots: int) -> float:
    """Return the throughput with more clients than slots."""
    random = Random(0)
    outcomes = []
    started_at = time.monotonic()

    async def run_client() -> None:
        while time.monotonic() < started_at + CAPACITY_SECONDS:
            outcomes.append(await workload.send(url, random))

    await asyncio.gather(*(run_client() for _ in range(2 * slots)))
    return len(outcomes) / (time.monotonic() - started_at)


async def offer_load(url: str, workload: Workload, rps: float, seconds: float) -> list[Outcome]:
    """Send requests at random times, which are the same in each run."""
    random = Random(1)

    async def send_after(delay_seconds: float) -> Outcome:
        await asyncio.sleep(delay_seconds)
        return await workload.send(url, random)

    return await asyncio.gather(*(send_after(random.uniform(0.0, seconds)) for _ in range(round(rps * seconds))))


def compare(report: Report, folder: Path, vllm_url: str, mode: str, options: argparse.Namespace) -> None:
    """Measure the capacity for one kind of response, and run the three phases."""
    workload = Workload(mode == "streamed", options.input_tokens, options.output_tokens)
    capacity_rps = asyncio.run(measure_capacity_rps(vllm_url, workload, options.slots))

    def run_phase(route: str, url: str, load: float) -> tuple[int, float]:
        outcomes = asyncio.run(offer_load(url, workload, load * capacity_rps, options.seconds))
        wait_until(lambda: read_gauge(vllm_url, "vllm:num_requests_running") == 0, TIMEOUT_SECONDS, "vLLM to be idle")
        refused = sum(each.is_refused for each in outcomes)
        within_slo = sum(each.meets_slo for each in outcomes) / len(outcomes)
        report.row(
            responses=mode,
            capacity_rps=capacity_rps,
            load=load,
            route=route,
            sent=len(outcomes),
            refused=refused,
            within_slo=within_slo,
            median_s=median(each.seconds for each in outcomes if not each.is_refused),
        )
        return refused, within_slo

    with run_serve(folder, [vllm_url], SLO_FLAGS[mode]) as gateway:
        refused, _ = run_phase("gateway", gateway.url, 0.5)
        _, protected = run_phase("gateway", gateway.url, 2.0)
    _, direct = run_phase("direct", vllm_url, 2.0)
    report.check(f"{mode}: refused at half of the capacity", refused, "0", not refused)
    report.check(f"{mode}: within the SLO at twice the capacity", protected, f"> {direct:.3g}", protected > direct)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench vllm-admission", description=__doc__)
    parser.add_argument("--responses", nargs="+", choices=SLO_FLAGS, default=list(SLO_FLAGS))
    parser.add_argument("--seconds", type=float, default=30.0, help="length of each phase; default: %(default)s")
    parser.add_argument("--slots", type=int, default=8, help="vLLM's --max-num-seqs; default: %(default)s")
    parser.add_argument("--input-tokens", type=int, default=300, help="mean; default: %(default)s")
    parser.add_argument("--output-tokens", type=int, default=50, help="mean; default: %(default)s")
    options = parser.parse_args(argv)
    report = Report("admission control on real vLLM")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as name:
        folder = Path(name)
        port = free_port()
        url = f"http://127.0.0.1:{port}"
        with start_vllm(write_model(folder), folder, port, f"--max-num-seqs={options.slots}") as vllm:
            vllm.wait_ready(http_ready(f"{url}/health"), TIMEOUT_SECONDS)
            chat(url)  # the first request is slow
            for mode in options.responses:
                compare(report, folder, url, mode, options)
    return report.finish()
