"""`make bench-real-curve`: validate the simulated model server against a real vLLM.

The simulator is calibrated as for published benchmarks: inter-token latency at batch sizes 1 to 32, prefill cost, and
slots. Both then get the same Poisson arrivals, from light load to overload, and are compared on the vLLM metrics that
scaling reads. BENCH_SECONDS (60) is the duration of each load level.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from bench.real.__main__ import START_SECONDS, raise_priority
from bench.real.servers import PORT, SERVERS, install, start
from bench.report import Report
from bench.scaling.service import generate_requests
from bench.scaling.traces import Trace
from lab.connections import Client
from lab.fleet import free_network
from lab.process import http_ready
from lab.sim.profile import ServerProfile
from lab.sim.server import Request, Server

SLOTS, INPUT_TOKENS, OUTPUT_TOKENS, MAX_TOKENS = 32, 100, 200, 1000
LOADS = (0.3, 0.5, 0.7, 1.3)
"""Load levels as fractions of the throughput at full batch size."""
ITL_METRIC, LATENCY_METRIC = "vllm:inter_token_latency_seconds", "vllm:e2e_request_latency_seconds"
TTFT_METRIC = "vllm:time_to_first_token_seconds"
MAX_ERROR = 0.25


class Vllm:
    """A client for the real vLLM server."""

    def __init__(self, endpoint: str) -> None:
        self._endpoint, self._rng = endpoint, random.Random(1)

    def serve(self, arrivals: Sequence[Request]) -> dict[str, float]:
        """Send the requests and return the mean of each latency histogram over them, in seconds."""
        before = self._counters()
        asyncio.run(self._send(arrivals))
        grown = self._counters() - before
        return {
            name: grown[f"{name}_sum"] / (grown[f"{name}_count"] or 1)
            for name in (ITL_METRIC, LATENCY_METRIC, TTFT_METRIC)
        }

    def _counters(self) -> Counter[str]:
        with urllib.request.urlopen(f"{self._endpoint}/metrics", timeout=30) as answer:
            families = text_string_to_metric_families(answer.read().decode())
            return Counter({sample.name: sample.value for family in families for sample in family.samples})

    async def _send(self, arrivals: Sequence[Request]) -> None:
        began = time.monotonic()
        async with asyncio.timeout(arrivals[-1].at + 300.0), asyncio.TaskGroup() as tasks:
            for request in arrivals:
                await asyncio.sleep(began + request.at - time.monotonic())
                tasks.create_task(self._ask(request))

    async def _ask(self, request: Request) -> None:
        body, client = json.loads(SERVERS["vllm"].body % request.output_tokens), Client(SERVERS["vllm"].path)
        body["prompt"] = self._rng.choices(range(5, 500), k=int(request.input_tokens))  # no two share a prefix
        status = await client.post(self._endpoint, json.dumps(body).encode())
        client.close()
        if status != 200:
            raise RuntimeError(f"vLLM answered {status}")


def build_request(at: float, prompt: float, answer: float) -> Request:
    """Build a request with its lengths rounded to whole tokens and clamped to the model's limits."""
    prompt, answer = (min(max(round(tokens), 1), MAX_TOKENS) for tokens in (prompt, answer))
    return Request(at, prompt, answer, answer)


def calibrate(real: Vllm) -> ServerProfile:
    """Calibrate a simulated server from a concurrency sweep of the real one."""
    real.serve([build_request(0.0, INPUT_TOKENS, OUTPUT_TOKENS)] * SLOTS)  # the first requests are slow
    # Long responses contribute more tokens, so the typical token belongs to one of twice the mean length.
    curve = [
        (n, real.serve([build_request(0.0, INPUT_TOKENS, 2 * OUTPUT_TOKENS)] * n)[ITL_METRIC])
        for n in (1, 2, 4, 8, 16, SLOTS)
    ]
    short, long = (
        real.serve([build_request(0.2 * n, prompt, 1) for n in range(20)])[TTFT_METRIC]
        for prompt in (1, 4 * INPUT_TOKENS)
    )
    print("ms a token, by answers at once:", *(f"{n}: {1000 * seconds:.1f}" for n, seconds in curve), flush=True)
    return ServerProfile(
        curve,
        input_tokens=INPUT_TOKENS,
        output_tokens=OUTPUT_TOKENS,
        prefill_seconds_per_token=max(long - short, 0.0) / (4 * INPUT_TOKENS),
        max_batch_size=SLOTS,
    )


def simulate(profile: ServerProfile, arrivals: Sequence[Request]) -> dict[str, float]:
    """Serve the requests on a simulated server; return the mean inter-token and end-to-end latency."""
    server = Server(profile, 0.0)
    for request in arrivals:
        server.advance_to(request.at)
        server.submit(replace(request))
    server.advance_to(arrivals[-1].at + 3600.0)
    return {
        ITL_METRIC: server.itl_seconds_sum / server.generated_tokens,
        LATENCY_METRIC: server.latency_seconds_sum / server.finished,
    }


def compare(report: Report, real: Vllm, seconds: float) -> None:
    """Compare the real and the simulated server at each load level."""
    for seed, load in enumerate(LOADS):
        profile = calibrate(real)  # each time, because a shared machine's speed drifts within minutes
        max_rps = 1.0 / (
            OUTPUT_TOKENS * profile.step_seconds[SLOTS] / SLOTS + INPUT_TOKENS * profile.prefill_seconds_per_token
        )
        steady = Trace("steady", [0.0, seconds], [load * max_rps] * 2)
        arrivals = [
            build_request(r.at, r.input_tokens, r.output_tokens) for r in generate_requests(steady, profile, seed)
        ]
        actual, model = real.serve(arrivals), simulate(profile, arrivals)
        report.row(
            load=load,
            requests=len(arrivals),
            token_ms=1000 * actual[ITL_METRIC],
            simulated_ms=1000 * model[ITL_METRIC],
            answer_s=actual[LATENCY_METRIC],
            simulated_s=model[LATENCY_METRIC],
        )
        error = max(abs(model[name] / actual[name] - 1.0) for name in model)
        report.check(
            f"load {load}: time of a token and of an answer, off by", error, f"<= {MAX_ERROR}", error <= MAX_ERROR
        )


def main() -> int:
    programs, version = install("vllm")
    report, host = Report(f"the simulated server beside {version}"), f"{free_network(PORT, addresses=1, fleets=1)}.0.1"
    with tempfile.TemporaryDirectory() as folder, start("vllm", programs, host, Path(folder) / "vllm") as server:
        server.wait_ready(http_ready(f"http://{host}:{PORT}/health"), START_SECONDS)
        raise_priority(server)
        compare(report, Vllm(f"http://{host}:{PORT}"), float(os.environ.get("BENCH_SECONDS", "60")))
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
