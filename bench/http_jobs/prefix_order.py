"""Measure in real time how soon questions on shared documents finish, shuffled and sorted by document.

They go to two simulated servers: as a batch through `serve --jobs`, all at once through `serve`, and all at once
directly, to each server in turn. The documents are twice the size of the caches. Each run has new servers.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import time
from contextlib import AsyncExitStack
from dataclasses import replace
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
import openai

from bench.report import Report
from lab.llm.api import CHAT_PATH
from lab.llm.profile import ENGINE
from lab.llm.prompts import MODEL, block_text
from lab.llm.server import RealTimeServer
from lab.process import LabError
from lab.serve import Serve

PROFILE = replace(ENGINE, prefill_token_seconds=200e-6, kv_cache_tokens=45_000)
SERVERS = 2
DOCUMENTS = 64
DOCUMENT_TOKENS = 2750
QUESTIONS_PER_DOCUMENT = 6
OUTPUT_TOKENS = (10, 30)
CLIENTS = ("batch", "requests", "direct")
ORDERS = ("shuffled", "sorted")
MAX_SECONDS = 600
MAX_SHUFFLED_RATIO = 1.2
"""A shuffled batch may take this many times as long as a sorted one."""
MIN_GAIN = 2.0
"""Shuffled requests should finish this many times sooner through the gateway than directly."""

Body = dict[str, Any]


def generate_bodies(order: str, seed: int) -> list[Body]:
    """Return the same chat requests in either order."""
    rng = Random(seed)
    bodies = [
        {
            "model": MODEL,
            "messages": [{"role": "user", "content": f"{block_text(document, DOCUMENT_TOKENS)} Question {question}"}],
            "max_tokens": rng.randint(*OUTPUT_TOKENS),
        }
        for document in range(DOCUMENTS)
        for question in range(QUESTIONS_PER_DOCUMENT)
    ]
    if order == "shuffled":
        rng.shuffle(bodies)
    return bodies


async def send_requests(urls: list[str], bodies: list[Body]) -> int:
    """Send all requests at once, to the URLs in turn, and return how many succeeded."""
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:

        async def send(url: str, body: Body) -> bool:
            async with session.post(url + CHAT_PATH, json=body) as response:
                await response.read()
                return response.ok

        return sum(await asyncio.gather(*map(send, cycle(urls), bodies)))


async def send_batch(urls: list[str], bodies: list[Body]) -> int:
    """Run the requests as one batch at the first URL, and return how many succeeded."""
    lines = (json.dumps({"custom_id": str(number), "body": body}) for number, body in enumerate(bodies))
    async with openai.AsyncOpenAI(base_url=f"{urls[0]}/v1", api_key="unused", max_retries=0) as sdk:
        file = await sdk.files.create(file=("lines.jsonl", "\n".join(lines).encode()), purpose="batch")
        batch = await sdk.batches.create(input_file_id=file.id, endpoint=CHAT_PATH, completion_window="24h")
        while batch.status in ("validating", "in_progress"):
            await asyncio.sleep(0.2)
            batch = await sdk.batches.retrieve(batch.id)
    return batch.request_counts.completed


async def measure(client: str, bodies: list[Body], speed: float) -> dict[str, float]:
    """Return the time until the last response, and the share of the prompts' tokens that were cached."""
    times = ("overhead_seconds", "decode_token_seconds", "prefill_token_seconds")
    profile = replace(PROFILE, **{name: getattr(PROFILE, name) / speed for name in times})
    servers = [RealTimeServer(profile) for _ in range(SERVERS)]
    async with AsyncExitStack() as stack:
        for server in servers:
            await server.listen()
            stack.callback(server.close)
        urls = [server.url for server in servers]
        if client != "direct":
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
            flags = ["--jobs", f"--state-dir={folder}"] if client == "batch" else []
            gateway = Serve(folder / "serve.log", *urls, *flags)
            await asyncio.to_thread(stack.enter_context, gateway)  # the servers must answer meanwhile
            urls = [gateway.url]
        send = send_batch if client == "batch" else send_requests
        started_at = time.monotonic()
        succeeded = await asyncio.wait_for(send(urls, bodies), MAX_SECONDS)
        seconds = time.monotonic() - started_at
    if succeeded < len(bodies):
        message = f"{client}: only {succeeded} of {len(bodies)} requests succeeded"
        raise LabError(message)
    cached_tokens = sum(server.engine.cache_hit_tokens for server in servers)
    prompt_tokens = sum(server.engine.cache_query_tokens for server in servers)
    return {"seconds": seconds, "cache_hits": cached_tokens / prompt_tokens}


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench prefix-order", description=__doc__)
    parser.add_argument("--clients", nargs="+", choices=CLIENTS, default=CLIENTS)
    parser.add_argument("--speed", type=float, default=1.0, help="makes the servers this many times faster")
    parser.add_argument("--seed", type=int, default=1, help="default: %(default)s")
    options = parser.parse_args(argv)
    report = Report("seconds until questions on shared documents have been answered, in real time")
    seconds = {}
    for client in options.clients:
        for order in ORDERS:
            result = asyncio.run(measure(client, generate_bodies(order, options.seed), options.speed))
            report.row(client=client, order=order, **result)
            seconds[client, order] = result["seconds"]
    if "batch" in options.clients:
        ratio = seconds["batch", "shuffled"] / seconds["batch", "sorted"]
        report.check(
            "a shuffled batch over a sorted one", ratio, f"<= {MAX_SHUFFLED_RATIO}", ratio <= MAX_SHUFFLED_RATIO
        )
    if {"requests", "direct"} <= set(options.clients):
        gain = seconds["direct", "shuffled"] / seconds["requests", "shuffled"]
        report.check("shuffled requests, direct over the gateway", gain, f">= {MIN_GAIN}", gain >= MIN_GAIN)
    return report.finish()
