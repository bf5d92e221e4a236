"""`make bench-gateway.scanning`: measure the CPU cost per request of detecting failed streams, by chunk count.

Two gateways front one server: the shipped one, and one without the Lua filter and the access log.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median
from typing import Any

import httpx

from bench.idle import cpu_seconds
from bench.report import Report
from lab.gateway import Gateway
from lab.ports import free_port
from lab.redis import RedisServer

EVENT = (
    b'data: {"id":"chatcmpl-1","object":"chat.completion.chunk","model":"llm",'
    b'"choices":[{"index":0,"delta":{"content":" word"},"finish_reason":null}]}\n\n'
)
REQUESTS_BY_CHUNKS = {1: 800, 20: 400, 200: 80, 2000: 8}
CLIENTS = 8
CHUNK_SECONDS = 0.001
"""The pause between two chunks, so that Envoy reads them one by one, as it does from a real model."""
ROUNDS = 3
TARGET_MS = 0.3


async def stream_events(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer each `GET /N` with N events."""
    with suppress(asyncio.IncompleteReadError, asyncio.CancelledError, ConnectionError):
        while True:
            path = (await reader.readuntil(b"\r\n\r\n")).split()[1]
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
            for _ in range(int(path[1:])):
                await asyncio.sleep(CHUNK_SECONDS)
                writer.write(b"%x\r\n%s\r\n" % (len(EVENT), EVENT))
            writer.write(b"0\r\n\r\n")
    writer.close()


def without_scanning(config: Any) -> None:
    """Remove from Envoy's configuration everything that recognizes a failed stream."""
    manager = config["static_resources"]["listeners"][0]["filter_chains"][0]["filters"][0]["typed_config"]
    manager["http_filters"] = [part for part in manager["http_filters"] if not part["name"].endswith("http.lua")]
    del manager["access_log"]
    manager["http_filters"][1]["typed_config"]["forward_rules"]["allowed_headers"]["patterns"].remove(
        {"exact": "content-type"}
    )


async def cpu_ms_per_request(gateway: Gateway, chunks: int) -> float:
    """Return the CPU time of Envoy and the picker together."""
    per_client = REQUESTS_BY_CHUNKS[chunks] // CLIENTS

    async def send(client: httpx.AsyncClient) -> None:
        for _ in range(per_client):
            response = await client.get(f"{gateway.url}/{chunks}")
            if len(response.content) != chunks * len(EVENT):
                raise RuntimeError(f"incomplete response: status {response.status_code}")

    def used_seconds() -> float:
        return cpu_seconds(gateway.envoy.pid) + cpu_seconds(gateway.picker.pid)

    async with httpx.AsyncClient(timeout=60, trust_env=False) as client:
        before = used_seconds()
        await asyncio.gather(*(send(client) for _ in range(CLIENTS)))
        return 1000 * (used_seconds() - before) / (per_client * CLIENTS)


async def measure(report: Report, port: int, shipped: Gateway, baseline: Gateway) -> None:
    """Alternate between the gateways, and report medians."""
    async with await asyncio.start_server(stream_events, "127.0.0.1", port):
        for chunks in REQUESTS_BY_CHUNKS:
            rounds = [[await cpu_ms_per_request(side, chunks) for side in (shipped, baseline)] for _ in range(ROUNDS)]
            with_ms, without_ms = map(median, zip(*rounds, strict=True))
            added_ms = with_ms - without_ms
            report.row(chunks=chunks, without_ms=without_ms, with_ms=with_ms, ratio=with_ms / without_ms)
            report.check(f"added with {chunks} chunks, ms", added_ms, f"<= {TARGET_MS}", added_ms <= TARGET_MS)


def main() -> int:
    """Run the benchmark, and return its exit code."""
    report = Report("gateway scanning")
    port = free_port()
    servers = [f"http://127.0.0.1:{port}"]
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
        redis = stack.enter_context(RedisServer.start(folder / "redis"))
        shipped = stack.enter_context(Gateway(folder / "shipped", "bench/shipped", redis.url, servers))
        baseline = stack.enter_context(Gateway(folder / "base", "bench/base", redis.url, servers, without_scanning))
        asyncio.run(measure(report, port, shipped, baseline))
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
