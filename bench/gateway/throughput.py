"""`make bench-gateway.throughput`: measure what one picker handles, as its CPU time per streaming chat request.

CPU time is used in place of a request rate, because the clients, the servers and Envoy share the picker's cores.
"""

from __future__ import annotations

import asyncio
import json
import re
import sys
import tempfile
import time
from contextlib import AsyncExitStack, closing, suppress
from itertools import count
from pathlib import Path

from bench.gateway.scanning import EVENT
from bench.idle import cpu_seconds
from bench.report import Report
from lab.gateway import Gateway
from lab.redis import RedisServer
from trimtab.contract import Admission, Endpoint, Keys, ranking_document

POLICY = "bench/llm"
SERVERS = 8
CLIENTS = 20
REQUESTS_BY_PROMPT_BYTES = {30_000: 4000, 400_000: 600}
MESSAGE_BYTES = 2000
TARGET_PROMPT_BYTES = 30_000
TARGET_RPS = 2000
RESPONSE = (
    b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n"
    % (len(EVENT), EVENT)
)
_CONVERSATIONS = count()


async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer each request with one event."""
    with closing(writer), suppress(asyncio.IncompleteReadError, asyncio.CancelledError, ConnectionError):
        while True:
            length = re.search(rb"content-length: (\d+)", await reader.readuntil(b"\r\n\r\n"), re.IGNORECASE)
            await reader.readexactly(int(length[1]) if length else 0)
            writer.write(RESPONSE)


async def send_requests(port: int, prompt_bytes: int, requests: int) -> None:
    """Send chat requests that share no prefix, one after the other."""
    text = ("The quick brown fox jumps over the lazy dog.\n" * MESSAGE_BYTES)[:MESSAGE_BYTES]
    messages = [{"role": "user", "content": f"SEED {text}"}] * (prompt_bytes // MESSAGE_BYTES)
    template = json.dumps({"model": "llm", "stream": True, "messages": messages}).encode()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        for _ in range(requests):
            body = template.replace(b"SEED", b"%d" % next(_CONVERSATIONS), 1)
            writer.write(
                b"POST /v1/chat/completions HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n" % len(body) + body
            )
            if not (head := await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200"):
                raise RuntimeError(head.decode())
            await reader.readuntil(b"0\r\n\r\n")


def publish(redis: RedisServer, urls: list[str], admission: Admission | None) -> None:
    """Write the ranking of an LLM service."""
    rows = [Endpoint(url, url, rank, 1 / len(urls), "serving") for rank, url in enumerate(urls, 1)]
    document = ranking_document(
        policy=POLICY, seq=1, published_at=time.time(), valid_for=3600, endpoints=rows, limit=None, panic=False,
        llm=True, prefix_aware=True, admission=admission,
    )  # fmt: skip
    with redis.client() as client:
        client.set(Keys(POLICY).ranking, document)


async def measure(report: Report, folder: Path, admission: Admission | None) -> None:
    """Report the CPU times of one gateway for each prompt size."""
    async with AsyncExitStack() as stack:
        servers = [
            await stack.enter_async_context(await asyncio.start_server(answer, "127.0.0.1")) for _ in range(SERVERS)
        ]
        redis = stack.enter_context(RedisServer.start(folder / "redis"))
        publish(redis, [f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in servers], admission)
        gateway = stack.enter_context(await asyncio.to_thread(Gateway, folder, POLICY, redis.url))
        for prompt_bytes, requests in REQUESTS_BY_PROMPT_BYTES.items():
            picker_before = cpu_seconds(gateway.picker.pid)
            envoy_before = cpu_seconds(gateway.envoy.pid)
            await asyncio.gather(
                *(send_requests(gateway.port, prompt_bytes, requests // CLIENTS) for _ in range(CLIENTS))
            )
            picker_ms = 1000 * (cpu_seconds(gateway.picker.pid) - picker_before) / requests
            envoy_ms = 1000 * (cpu_seconds(gateway.envoy.pid) - envoy_before) / requests
            rps = round(1000 / picker_ms)
            report.row(
                prompt_kb=prompt_bytes // 1000,
                admission=bool(admission),
                picker_ms=picker_ms,
                envoy_ms=envoy_ms,
                rps=rps,
            )
            if prompt_bytes == TARGET_PROMPT_BYTES and admission is None:
                report.check("requests/s on one core", rps, f">= {TARGET_RPS}", rps >= TARGET_RPS)


def main() -> int:
    """Run the benchmark, and return its exit code."""
    report = Report("gateway throughput")
    for admission in (None, Admission(first_token_seconds=10.0)):
        with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder:
            asyncio.run(measure(report, Path(folder), admission))
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
