"""Multi-turn chats for two prefix-caching vLLM servers, each of whose caches holds about ten chats.

Each chat sends its next turn some time after the last response, with all its earlier questions as the prompt. Lengths
and pauses are the same in each run, but the tokens are new so that no cache holds them.
"""

from __future__ import annotations

import asyncio
import json
import random
import time
from contextlib import suppress
from dataclasses import replace

from bench.real.servers import SERVERS, TINY
from lab.connections import Client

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
    """Concurrent chat sessions that share one gateway."""

    def __init__(self, url: str, path: str) -> None:
        self._url = url
        self._client = Client(path)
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
            prompt = random.choices(range(3, 500), k=FIRST_TOKENS)
            for _ in range(times.randint(1, 2 * TURNS)):
                await asyncio.sleep(times.expovariate(1.0 / PAUSE_SECONDS))
                prompt += random.choices(range(3, 500), k=TURN_TOKENS)
                await self._turn(prompt)

    async def _turn(self, prompt: list[int]) -> None:
        body = {"model": "tiny", "prompt": prompt, "max_tokens": ANSWER_TOKENS, "stream": True}
        body |= {"ignore_eos": True, "detokenize": False}
        started_at = time.monotonic()

        def first() -> None:
            self.first_tokens.append((time.monotonic(), time.monotonic() - started_at))

        status = await self._client.post(self._url, json.dumps(body).encode(), first)
        assert status == 200, status
