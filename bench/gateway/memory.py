"""`make bench-gateway.memory`: measure the picker's and Redis's memory at ten times the usual fleet and prompt size.

A real picker follows a ranking of 160 LLM servers with caches of 20 million tokens each. Every round, another client
shares the records of more 4 MB prompts and stored responses than the limits allow, and the picker itself routes 4 MB
prompts, 16 at a time. Memory is bounded if the last round adds nothing.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from secrets import token_hex, token_urlsafe

import grpc
from envoy.service.ext_proc.v3.external_processor_pb2 import ProcessingRequest
from envoy.service.ext_proc.v3.external_processor_pb2_grpc import ExternalProcessorStub

from bench.report import Report
from lab.ports import free_port
from lab.process import Process, tcp_ready, wait_until
from lab.redis import RedisServer
from trimtab import Balancer
from trimtab.balancer.base import selector_of
from trimtab.balancer.prefix_log import BATCH_SIZE, LOG_LENGTH
from trimtab.balancer.prefix_router import MAX_INDEX_BLOCKS, MAX_STORED_RESPONSES, Record
from trimtab.balancer.prompt import read_prompt
from trimtab.contract import Endpoint, Keys, ranking_document

POLICY = "models/llm"
SERVERS = 160
CACHE_TOKENS = 20_000_000
PROMPT_BYTES = 4_000_000
CONCURRENT_PROMPTS = 16
ROUNDS = 3
CONTAINER_LIMIT_MB = 256 * 2**20 / 1e6
MAX_GROWTH = 1.05


def publish_ranking(redis: RedisServer) -> list[str]:
    """Publish the fleet's ranking, and return its endpoints. Nothing connects to them."""
    endpoints = [f"http://127.0.1.{number + 1}:8000" for number in range(SERVERS)]
    rows = [Endpoint(name, name, 1, 1 / SERVERS, "serving", cache_tokens=CACHE_TOKENS) for name in endpoints]
    fields = {"seq": 1, "published_at": time.time(), "valid_for": 3600, "limit": None, "panic": False}
    with redis.client() as client:
        document = ranking_document(policy=POLICY, endpoints=rows, llm=True, prefix_aware=True, **fields)
        client.set(Keys(POLICY).ranking, document)
    return endpoints


def share_records(peer: Balancer, endpoints: list[str]) -> None:
    """Share the records of many stored responses, then fill the log with those of the largest prompts."""
    selector = selector_of(peer)
    blocks = len(read_prompt("x" * PROMPT_BYTES, b"").hashes)
    for number in range(MAX_STORED_RESPONSES + LOG_LENGTH):
        endpoint = endpoints[number % SERVERS]
        if number < MAX_STORED_RESPONSES:
            selector.record_response(endpoint, f"resp_{token_hex(16)}")
        else:
            text = token_urlsafe(6 * blocks)
            selector.prefixes.unsent.append(Record(endpoint, tuple(text[at : at + 8] for at in range(0, len(text), 8))))
        while len(selector.prefixes.unsent) > 5 * BATCH_SIZE:
            time.sleep(0.005)
    wait_until(lambda: not selector.prefixes.unsent, 60.0, "the records to be shared")


def route_prompt(stub: ExternalProcessorStub, _number: int) -> None:
    """Send the picker one request with a new prompt, as the bundled Envoy would."""
    headers = [{"key": ":method", "raw_value": b"POST"}, {"key": ":path", "raw_value": b"/v1/completions"}]
    body = json.dumps({"model": "m", "prompt": token_hex(PROMPT_BYTES // 2)}).encode()
    messages = [
        ProcessingRequest(request_headers={"headers": {"headers": headers}}, protocol_config={}),
        ProcessingRequest(request_body={"body": body, "end_of_stream": True}),
    ]
    *_, reply = stub.Process(iter(messages), timeout=60)
    if not reply.HasField("request_body"):
        raise RuntimeError(f"the picker did not route the prompt: {reply}")


def megabytes(pid: int, field: str) -> float:
    """Return a memory figure of a process, such as VmRSS."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(field)) * 1024 / 1e6


def index_blocks(metrics_port: int) -> int:
    """Return the number of blocks in the picker's index."""
    with urllib.request.urlopen(f"http://127.0.0.1:{metrics_port}", timeout=30) as response:
        lines = response.read().decode().splitlines()
    return next(int(float(line.split()[-1])) for line in lines if line.startswith("trimtab_gateway_index_blocks"))


def measure(report: Report, folder: Path, redis: RedisServer) -> None:
    """Run the rounds against one picker, and report the memory after each."""
    endpoints = publish_ranking(redis)
    port = free_port()
    metrics_port = free_port()
    flags = [f"--redis-url={redis.url}", f"--listen=127.0.0.1:{port}", f"--metrics-listen=127.0.0.1:{metrics_port}"]
    command = [sys.executable, "-m", "controller", "gateway", POLICY, *flags]
    picker = Process.start("the picker", command, log=folder / "picker.log", ready=tcp_ready("127.0.0.1", port))
    try:
        report.row(round=0, picker_mb=megabytes(picker.pid, "VmRSS"))
        with (
            Balancer(POLICY, redis.url, wait_seconds=30) as peer,
            grpc.insecure_channel(f"127.0.0.1:{port}") as channel,
            ThreadPoolExecutor(CONCURRENT_PROMPTS) as pool,
            redis.client() as client,
        ):
            for number in range(1, ROUNDS + 1):
                share_records(peer, endpoints)
                list(pool.map(partial(route_prompt, ExternalProcessorStub(channel)), range(5 * CONCURRENT_PROMPTS)))
                report.row(
                    round=number,
                    picker_mb=megabytes(picker.pid, "VmRSS"),
                    picker_peak_mb=megabytes(picker.pid, "VmHWM"),
                    index_blocks=index_blocks(metrics_port),
                    redis_log_mb=client.memory_usage(Keys(POLICY).prefixes, samples=0) / 1e6,
                )
    finally:
        picker.kill()


def main() -> int:
    """Run the benchmark, and return the exit code."""
    report = Report("gateway.memory")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as name, RedisServer.start(Path(name) / "redis") as redis:
        measure(report, Path(name), redis)
    *_, before, last = report.rows
    report.check(
        "the index is full", last["index_blocks"], f"{MAX_INDEX_BLOCKS}", last["index_blocks"] == MAX_INDEX_BLOCKS
    )
    peak = last["picker_peak_mb"]
    report.check("the picker's peak, MB", peak, f"<= {CONTAINER_LIMIT_MB:.0f}", peak <= CONTAINER_LIMIT_MB)
    for column in ("picker_peak_mb", "redis_log_mb"):
        growth = last[column] / before[column]
        report.check(f"{column}: last round / the one before", growth, f"<= {MAX_GROWTH}", growth <= MAX_GROWTH)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
