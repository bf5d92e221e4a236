"""Check admission control on one real vLLM server, for streamed responses, whole responses and embeddings.

The load is half of the measured capacity, and then twice it. vLLM computes on the CPU, so keep the machine quiet.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from uuid import uuid4

from bench.real.overload import Outcome, Workload, compare, post
from bench.real.polling import read_gauge
from bench.real.sleeping import MODEL
from bench.real.withheld import TIMEOUT_SECONDS, start_vllm, write_model
from bench.report import Report
from lab.ports import free_port
from lab.process import http_ready, wait_until

TTFT_SECONDS = 2.0
ITL_SECONDS = 0.1
LATENCY_SECONDS = 4.0
EMBEDDING_SECONDS = 1.0
SLOS = {
    "streamed": f"ttft={TTFT_SECONDS:g}s,itl={ITL_SECONDS:g}s",
    "whole": f"latency={LATENCY_SECONDS:g}s",
    "embeddings": f"latency={EMBEDDING_SECONDS:g}s",
}
RUNNERS = {"generate": ("streamed", "whole"), "pooling": ("embeddings",)}
"""The responses that each value of vLLM's `--runner` gives."""


def draw_prompt(mean_tokens: int, random: Random) -> str:
    """Return a text without a shared prefix, whose length varies by half around the mean."""
    words = [f"unused{digit}" for digit in str(uuid4().int)]  # in the vocabulary, so that vLLM caches none
    words += ["abc"] * (round(mean_tokens * random.uniform(0.5, 1.5)) - len(words))
    return " ".join(words)


async def send(mode: str, options: argparse.Namespace, url: str, random: Random) -> Outcome:
    """Send one request, and judge its response."""
    if mode == "embeddings":
        texts = [draw_prompt(options.input_tokens // options.texts, random) for _ in range(options.texts)]
        response = await post(url, "/v1/embeddings", {"model": MODEL, "input": texts})
        return response.judge(EMBEDDING_SECONDS)
    is_streamed = mode == "streamed"
    output_tokens = round(options.output_tokens * random.uniform(0.5, 1.5))
    prompt = draw_prompt(options.input_tokens, random)
    body = {"model": MODEL, "prompt": prompt, "max_tokens": output_tokens, "stream": is_streamed}
    response = await post(url, "/v1/completions", body)
    if is_streamed:
        return response.judge(TTFT_SECONDS, ITL_SECONDS * (output_tokens - 1))
    return response.judge(LATENCY_SECONDS)


def wait_until_idle(url: str) -> None:
    """Wait until vLLM runs no request."""
    wait_until(lambda: read_gauge(url, "vllm:num_requests_running") == 0, TIMEOUT_SECONDS, "vLLM to be idle")


@contextmanager
def run_vllm(programs: Path, folder: Path, *flags: str) -> Iterator[str]:
    """Run vLLM, and yield its URL once it is ready."""
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    with start_vllm(programs, folder, port, *flags) as vllm:
        vllm.wait_ready(http_ready(f"{url}/health"), TIMEOUT_SECONDS)
        yield url


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench vllm-admission", description=__doc__)
    parser.add_argument("--responses", nargs="+", choices=SLOS, default=list(SLOS))
    parser.add_argument("--seconds", type=float, default=20.0, help="length of each phase; default: %(default)s")
    parser.add_argument("--slots", type=int, default=8, help="vLLM's --max-num-seqs; default: %(default)s")
    parser.add_argument("--input-tokens", type=int, default=300, help="mean per request; default: %(default)s")
    parser.add_argument("--output-tokens", type=int, default=50, help="mean; default: %(default)s")
    parser.add_argument("--texts", type=int, default=1, help="per request for embeddings; default: %(default)s")
    options = parser.parse_args(argv)
    report = Report("admission control on real vLLM")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as name:
        folder = Path(name)
        programs = write_model(folder)
        for runner, supported in RUNNERS.items():
            modes = [mode for mode in options.responses if mode in supported]
            if not modes:
                continue
            with run_vllm(programs, folder, f"--runner={runner}", f"--max-num-seqs={options.slots}") as url:
                for mode in modes:
                    send_one = partial(send, mode, options)
                    asyncio.run(send_one(url, Random(0)))  # the first request is slow
                    workload = Workload(mode, SLOS[mode], 2 * options.slots, send_one, partial(wait_until_idle, url))
                    compare(report, folder, url, workload, options.seconds)
    return report.finish()
