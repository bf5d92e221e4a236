"""Time a page of `GET /trimtab/jobs` with few and with many stored jobs, for each kind of filter.

The jobs are written straight into the queue, so the gateway first has to index them, as after an upgrade. The rare ones
are the oldest, which is the worst case for a search.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import requests
from redis import Redis

from bench.http_jobs.batch_size import SERVER
from bench.report import Report
from lab.ports import free_port
from lab.process import Process, tcp_ready
from lab.serve import Serve
from trimtab.contract import JOBS_QUEUE
from trimtab.queue import Request, RequestQueue
from trimtab_common.jobs.index import in_groups
from trimtab_common.state_dir import private_redis_url
from trimtab_gateway.jobs.formats import StoredRequest

RARE_JOBS = 150
QUERIES = ("", "status=queued", "status=cancelled", "status=running", "tenant=rare", "batch={batch}&status=queued")
MAX_GROWTH = 1.5
TIMEOUT_SECONDS = 120


def fill(url: str, folder: Path, count: int) -> tuple[str, float]:
    """Store jobs in a paused queue. Return the id of a batch among them, and the seconds until all were indexed."""
    queues = requests.post(f"{url}/trimtab/jobs/pause", timeout=TIMEOUT_SECONDS).json()["queues"]
    lines = "".join(f'{{"custom_id": "{n}", "url": "/predict", "body": {{}}}}\n' for n in range(RARE_JOBS))
    file = requests.post(f"{url}/v1/files", {"purpose": "batch"}, files={"file": lines}, timeout=TIMEOUT_SECONDS).json()
    settings = {"input_file_id": file["id"], "endpoint": "/predict", "completion_window": "24h"}
    batch = requests.post(f"{url}/v1/batches", json=settings, timeout=TIMEOUT_SECONDS).json()
    policy = next(queue["policy"] for queue in queues if queue["policy"] != "serve/jobs")
    ids = [f"job_{n:032x}@{'rare' if n < RARE_JOBS else 'common'}" for n in range(count - RARE_JOBS)]
    payload = StoredRequest("/predict", {}, b"{}").pack()
    with (
        Redis.from_url(private_redis_url(folder)) as redis,
        RequestQueue(policy, redis, name=JOBS_QUEUE, max_length=None) as queue,
    ):
        entries = f"{queue.protocol.keys.prefix}:index:entries"
        wait_for_entries(redis, entries, RARE_JOBS)
        started = time.monotonic()
        for group in in_groups(ids):
            queue.enqueue_many(Request(payload, each, lane="//") for each in group)
        queue.cancel_many(ids[:RARE_JOBS])
        wait_for_entries(redis, entries, count)
    return batch["id"], time.monotonic() - started


def wait_for_entries(redis: Redis, key: str, count: int) -> None:
    """Wait until the index has this many jobs."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while redis.hlen(key) != count:
        if time.monotonic() > deadline:
            raise TimeoutError(f"{redis.hlen(key)} of {count} jobs were indexed")
        time.sleep(0.1)


def time_page(url: str) -> float:
    """Return the milliseconds for one page."""
    started = time.monotonic()
    requests.get(url, timeout=TIMEOUT_SECONDS).raise_for_status()
    return 1000 * (time.monotonic() - started)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench job-list", description=__doc__)
    parser.add_argument("--jobs", type=int, nargs=2, default=[1000, 100_000], help="default: %(default)s")
    options = parser.parse_args(argv)
    report = Report("the time for a page of 100 jobs, by the number of stored jobs")
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as name, ExitStack() as stack:
        command = [sys.executable, "-c", SERVER, str(port)]
        stack.enter_context(Process.start("server", command, log=Path(name, "log"), ready=tcp_ready("127.0.0.1", port)))
        batch_by_url = {}
        for count in options.jobs:
            folder = Path(name, str(count))
            arguments = (f"http://127.0.0.1:{port}", "--jobs", f"--state-dir={folder}")
            url = stack.enter_context(Serve(folder / "serve.log", *arguments)).url
            batch_by_url[url], seconds = fill(url, folder, count)
            report.row(jobs=count, seconds_to_store_and_index=seconds)
        for query in QUERIES:
            urls = [f"{url}/trimtab/jobs?{query.format(batch=batch)}" for url, batch in batch_by_url.items()]
            rounds = [list(map(time_page, urls)) for _ in range(50)]  # in turns, so that both meet the same noise
            few_ms, many_ms = map(statistics.median, zip(*rounds, strict=True))
            report.row(filter=query or "none", few_ms=few_ms, many_ms=many_ms)
            growth = many_ms / few_ms
            report.check(f"{query or 'no filter'}, many over few", growth, f"<= {MAX_GROWTH}", growth <= MAX_GROWTH)
    return report.finish()
