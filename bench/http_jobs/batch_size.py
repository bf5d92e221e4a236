"""Run batches of two sizes with OpenAI's SDK and default settings, to see how their costs grow.

The server is a stand-in that answers at once, so the time is that of the gateway, its Redis and the stand-in.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import sys
import tempfile
import time
from pathlib import Path

import openai
from redis import Redis

from bench.report import Report
from lab.ports import free_port
from lab.process import Process, tcp_ready
from lab.serve import Serve
from trimtab_common.state_dir import private_redis_url

ENDPOINT = "/v1/embeddings"
TEXT = "A line of a document that is to be embedded. " * 10
SERVER = """
import sys
from aiohttp import web
async def echo(request):
    return web.Response(body=await request.read(), content_type="application/json")
app = web.Application()
app.router.add_post("/v1/embeddings", echo)
web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), access_log=None)
"""
MAX_GROWTH = 1.5
"""How much more a line or a poll may cost in the larger batch."""


def cpu_seconds(pid: int) -> float:
    """Return the CPU time that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="ascii").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(folder: Path, server_url: str, count: int) -> dict[str, float]:
    """Run one batch on a new gateway, and return its costs."""
    lines = ({"custom_id": str(n), "url": ENDPOINT, "body": {"input": TEXT, "n": n}} for n in range(count))
    content = "\n".join(map(json.dumps, lines)).encode()
    with (
        Serve(folder / "serve.log", server_url, "--jobs", f"--state-dir={folder}") as gateway,
        openai.OpenAI(base_url=f"{gateway.url}/v1", api_key="unused", max_retries=0) as sdk,
        Redis.from_url(private_redis_url(folder)) as redis,
    ):
        empty_bytes = redis.info("memory")["used_memory"]
        pids = {
            "jobs": gateway.child_pid("jobs.process"),
            "picker": gateway.process.pid,
            "envoy": gateway.child_pid("envoy"),
            "redis": redis.info("server")["process_id"],
        }
        idle_seconds = {name: cpu_seconds(pid) for name, pid in pids.items()}
        started = time.monotonic()
        file = sdk.files.create(file=("lines.jsonl", content), purpose="batch")
        batch = sdk.batches.create(input_file_id=file.id, endpoint=ENDPOINT, completion_window="24h")
        poll_seconds = []
        while batch.status in ("validating", "in_progress"):
            time.sleep(0.1)
            asked = time.monotonic()
            batch = sdk.batches.retrieve(batch.id)
            poll_seconds.append(time.monotonic() - asked)
        output = sdk.files.content(batch.output_file_id or "").content
        seconds = time.monotonic() - started
        busy_seconds = {name: cpu_seconds(pid) - idle_seconds[name] for name, pid in pids.items()}
        redis_bytes = redis.info("memory")["used_memory_peak"] - empty_bytes
        status = Path(f"/proc/{pids['jobs']}/status").read_text(encoding="ascii")
    results = {line["custom_id"]: line["response"]["body"]["n"] for line in map(json.loads, output.splitlines())}
    return {
        "own_result": sum(results.get(str(n)) == n for n in range(count)),
        "ms_per_line": 1000 * seconds / count,
        **{f"{name}_cpu_ms": 1000 * used / count for name, used in busy_seconds.items()},
        "redis_bytes_per_line": redis_bytes / count,
        "poll_ms": 1000 * statistics.median(poll_seconds),
        "file_mb": len(content) / 1e6,
        "process_mb": int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1000,
    }


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench batch-size", description=__doc__)
    parser.add_argument("--lines", type=int, nargs=2, default=[5000, 50_000], help="default: %(default)s")
    options = parser.parse_args(argv)
    report = Report("the cost of a batch, by its size")
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as name:
        command = [sys.executable, "-c", SERVER, str(port)]
        with Process.start("server", command, log=Path(name, "server.log"), ready=tcp_ready("127.0.0.1", port)):
            small, large = (measure(Path(name, str(n)), f"http://127.0.0.1:{port}", n) for n in options.lines)
    for count, costs in zip(options.lines, (small, large), strict=True):
        report.row(lines=count, **costs)
        report.check(
            f"lines of {count} with their own result", costs["own_result"], "all", costs["own_result"] == count
        )
    for cost in ("ms_per_line", "redis_bytes_per_line", "poll_ms"):
        growth = large[cost] / small[cost]
        report.check(f"{cost}, large batch over small", growth, f"<= {MAX_GROWTH}", growth <= MAX_GROWTH)
    return report.finish()
