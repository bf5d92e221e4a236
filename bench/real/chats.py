"""`make bench-real-chats`: compare three load balancers on multi-turn chats with two prefix-caching vLLMs.

Each chat sends its next turn some time after the last response, with all its earlier questions as the prompt. Lengths
and pauses are the same for each balancer, but the tokens are new so that no cache holds them. Each balancer runs twice,
in opposite order, to cancel drift in the machine's speed. Each cache holds about ten chats.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace

from bench.real.__main__ import Environment
from bench.real.servers import PORT, SERVERS, TINY, install
from bench.report import Report
from lab.connections import Client
from lab.latency import summarize_latencies
from lab.pickers import Claim, RoundRobin
from trimtab import AsyncBalancer

CHATS, PAUSE_SECONDS = 12, 4.0
FIRST_TOKENS, TURN_TOKENS, ANSWER_TOKENS, TURNS = 1000, 100, 16, 10
SETTLE_SECONDS, SECONDS = 15.0, 45.0
SERVERS["chats"] = replace(
    SERVERS["vllm"],
    command=SERVERS["vllm"]
    .command.replace("--max-model-len 2048", "--max-model-len 4096 --enable-prefix-caching")
    .replace("bfloat16", "float32"),  # supported by every CPU
    # Large enough to take a second for a long prompt.
    model={
        **TINY,
        "hidden_size": 512,
        "intermediate_size": 1536,
        "num_hidden_layers": 4,
        "num_attention_heads": 8,
        "max_position_embeddings": 4096,
    },
)


class Chats:
    """Concurrent chat sessions that share one load balancer."""

    def __init__(self, pick: Callable[[str], Claim], path: str) -> None:
        self._pick, self._client = pick, Client(path)
        self.first_tokens: list[tuple[float, float]] = []
        """The arrival time of each response's first token, and its TTFT."""

    async def run(self, seconds: float) -> None:
        """Run the chats for the given time, then cancel the requests in flight."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds), asyncio.TaskGroup() as chats:
                for number in range(CHATS):
                    chats.create_task(self._chat(random.Random(number)))
        self._client.close()

    async def _chat(self, times: random.Random) -> None:
        """Run one user's conversations back to back, until cancelled."""
        while True:
            key, prompt = str(random.random()), random.choices(range(3, 500), k=FIRST_TOKENS)
            for _ in range(times.randint(1, 2 * TURNS)):
                await asyncio.sleep(times.expovariate(1.0 / PAUSE_SECONDS))
                prompt += random.choices(range(3, 500), k=TURN_TOKENS)
                await self._turn(key, prompt)

    async def _turn(self, key: str, prompt: list[int]) -> None:
        body = {"model": "tiny", "prompt": prompt, "max_tokens": ANSWER_TOKENS, "stream": True}
        body |= {"ignore_eos": True, "detokenize": False}
        started_at = time.monotonic()

        def first() -> None:
            self.first_tokens.append((time.monotonic(), time.monotonic() - started_at))

        with self._pick(key) as endpoint:
            status = await self._client.post(endpoint, json.dumps(body).encode(), first)
        assert status == 200, status


async def compare_balancers(report: Report, environment: Environment) -> None:
    """Run the chats through each load balancer, and compare TTFT and throughput."""
    async with AsyncBalancer(environment.policy.key, environment.redis.url) as balancer:
        turns = RoundRobin([f"http://{host}:{PORT}" for host in environment.hosts])
        methods: dict[str, Callable[[str], Claim]] = {
            "round robin": lambda _: turns.pick(),
            "pick()": lambda _: balancer.pick(),
            "pick(key=...)": lambda key: balancer.pick(key=key),
        }
        ttfts: dict[str, list[float]] = {method: [] for method in methods}
        for method in (*methods, *reversed(methods)):
            chats, settled = Chats(methods[method], environment.server.path), time.monotonic() + SETTLE_SECONDS
            await chats.run(SETTLE_SECONDS + SECONDS)
            samples = [ttft for at, ttft in chats.first_tokens if at > settled]
            print(method, summarize_latencies(samples), flush=True)
            ttfts[method] += samples
    p95, rates = {}, {}
    for method, samples in ttfts.items():
        stats = summarize_latencies(samples)
        p95[method], rates[method] = stats.p95 or float("inf"), stats.count / (2 * SECONDS)
        report.row(way=method, answered_per_s=round(rates[method], 2), ttft_p50_s=stats.p50, ttft_p95_s=stats.p95)
    *others, with_affinity = methods
    for other in others:
        report.check(
            f"p95 with a key / {other}", p95[with_affinity] / p95[other], "< 1", p95[with_affinity] < p95[other]
        )
        report.check(
            f"requests/s with a key / {other}",
            rates[with_affinity] / rates[other],
            "> 1",
            rates[with_affinity] > rates[other],
        )


def main() -> int:
    programs, version = install("vllm")
    report = Report(f"real chats, {version}")
    with ExitStack() as stack:
        asyncio.run(compare_balancers(report, Environment("chats", programs, stack)))
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
