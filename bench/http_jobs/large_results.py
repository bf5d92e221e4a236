"""Store large results with `serve --jobs`, restart it, and fetch and delete them all.

The server is a stand-in that answers at once, with the request and then random bytes. The defaults need
10 GB of disk. With --small-disk, the results do not fit, and the backlog must finish as they are deleted.
"""

from __future__ import annotations

import argparse
import re
import shutil
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from pathlib import Path
from random import Random

import requests

from bench.report import Report
from lab.ports import free_port
from lab.process import Process, tcp_ready, wait_until
from lab.serve import Serve
from trimtab_gateway.jobs.storage.body_folder import FOLDER_NAME

SERVER = """
import random, sys
from aiohttp import web
noise = random.Random(0).randbytes(int(sys.argv[2]))
async def generate(request):
    return web.Response(body=await request.read() + noise)
app = web.Application()
app.router.add_post("/generate", generate)
web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), access_log=None)
"""
PATIENCE_SECONDS = 300
STARTS = 3
MAX_MEMORY_MB = 1000
MAX_START_RATIO = 1.5


class Testbed:
    """Starts gateways in front of one server, and calls the latest."""

    def __init__(self, logs: Path, server_url: str, result_bytes: int) -> None:
        self._logs = logs
        self._server_url = server_url
        self._noise = Random(0).randbytes(result_bytes)
        self._url = ""

    def serve(self, state_dir: Path) -> Serve:
        """Return a gateway that has not started yet."""
        gateway = Serve(self._logs / f"{free_port()}.log", self._server_url, "--jobs", f"--state-dir={state_dir}")
        self._url = gateway.url
        return gateway

    def call(self, method: str, path: str, prefer: str = "", body: bytes = b"") -> requests.Response:
        """Call the gateway once."""
        headers = {"Prefer": prefer}
        return requests.request(method, self._url + path, headers=headers, data=body, timeout=2 * PATIENCE_SECONDS)

    def submit(self, number: int) -> str | None:
        """Return a new job's location, or None if the storage is full."""
        response = self.call("POST", "/generate", "respond-async", b"%d" % number)
        return None if response.status_code == HTTPStatus.TOO_MANY_REQUESTS else response.headers["Location"]

    def collect(self, number: int, location: str | None) -> bool:
        """Fetch and delete a result, and return whether it was the job's own."""
        result = self.call("GET", f"{location}/result", f"wait={PATIENCE_SECONDS}")
        self.call("DELETE", str(location)).raise_for_status()
        return result.content == b"%d" % number + self._noise

    def time_start(self, state_dir: Path) -> float:
        """Return the seconds from a start until a request and a job route have both been served."""
        started = time.monotonic()
        with self.serve(state_dir):
            self.call("POST", "/generate").raise_for_status()
            self.call("GET", "/v1/batches").raise_for_status()
            return time.monotonic() - started


def read_peak_memory_mb(gateway: Serve) -> float:
    """Return the sum of each process's peak resident memory."""
    pids = [gateway.process.pid, *map(gateway.child_pid, ("--config-path", "jobs.process", "-server"))]
    statuses = (Path(f"/proc/{pid}/status").read_text(encoding="ascii") for pid in pids)
    return sum(int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) for status in statuses) * 1024 / 1e6


def count_files(state_dir: Path) -> int:
    """Return the number of bodies on the disk."""
    return len(list(state_dir.glob(f"{FOLDER_NAME}/*")))


def run_restart(report: Report, testbed: Testbed, state_dir: Path, count: int) -> None:
    """Measure the memory, and the start with and without the results."""
    with ThreadPoolExecutor(4) as threads:
        with testbed.serve(state_dir) as gateway:
            locations = list(threads.map(testbed.submit, range(count)))
            wait_until(lambda: count_files(state_dir) >= count, PATIENCE_SECONDS, "the results")
            memory_mb = read_peak_memory_mb(gateway)
        pairs = [(testbed.time_start(state_dir / f"empty-{n}"), testbed.time_start(state_dir)) for n in range(STARTS)]
        with testbed.serve(state_dir) as gateway:
            correct = sum(threads.map(testbed.collect, range(count), locations))
            memory_mb = max(memory_mb, read_peak_memory_mb(gateway))
    empty_seconds, full_seconds = map(statistics.median, zip(*pairs, strict=True))
    ratio = full_seconds / empty_seconds
    report.row(jobs=count, memory_mb=memory_mb, empty_start_seconds=empty_seconds, restart_seconds=full_seconds)
    report.check("peak memory of all processes, MB", memory_mb, f"< {MAX_MEMORY_MB}", memory_mb < MAX_MEMORY_MB)
    report.check("restart over empty start", ratio, f"<= {MAX_START_RATIO}", ratio <= MAX_START_RATIO)
    report.check("jobs with their own result", correct, f"= {count}", correct == count)


def run_full_disk(report: Report, testbed: Testbed, state_dir: Path, count: int) -> None:
    """Submit until that is refused, kill the gateway, and then collect the results and submit the rest."""
    pending: dict[int, str] = {}
    numbers = list(range(count))

    def submit_until_full() -> None:
        while numbers and (location := testbed.submit(numbers[-1])):
            pending[numbers.pop()] = location

    with testbed.serve(state_dir) as first:
        submit_until_full()
        wait_until(lambda: "nearly full" in first.output(), PATIENCE_SECONDS, "the warning about the disk")
        report.row(jobs=count, accepted_until_full=len(pending), free_mb=shutil.disk_usage(state_dir).free / 1e6)
        first.process.kill()
    correct = 0
    deadline = time.monotonic() + PATIENCE_SECONDS
    with testbed.serve(state_dir) as second:
        while (pending or numbers) and time.monotonic() < deadline:
            for number, location in list(pending.items()):
                if testbed.call("GET", location).json()["status"] not in ("queued", "running"):
                    correct += testbed.collect(number, pending.pop(number))
            submit_until_full()
            time.sleep(0.1)
    restarts = (first.output() + second.output()).count("restarting it")
    report.check("jobs with their own result", correct, f"= {count}", correct == count)
    report.check("crashes of Redis or the jobs process", restarts, "= 0", restarts == 0)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench job-storage", description=__doc__)
    parser.add_argument("--jobs", type=int, default=5000, help="default: %(default)s")
    parser.add_argument("--result-bytes", type=int, default=2_000_000, help="default: %(default)s")
    parser.add_argument("--small-disk", metavar="FOLDER", help="a file system to fill, such as a tmpfs of 64 MB")
    options = parser.parse_args(argv)
    needed_bytes = 1.2 * options.jobs * options.result_bytes
    if not options.small_disk and shutil.disk_usage(tempfile.gettempdir()).free < needed_bytes:
        parser.error(f"this needs {needed_bytes / 1e9:.1f} GB in {tempfile.gettempdir()}; set TMPDIR, or lower --jobs")
    report = Report("large results in --state-dir")
    port = free_port()
    command = [sys.executable, "-c", SERVER, str(port), str(options.result_bytes)]
    with (
        tempfile.TemporaryDirectory(prefix="trimtab-bench-") as logs,
        tempfile.TemporaryDirectory(prefix="trimtab-bench-", dir=options.small_disk) as state_dir,
        Process.start("server", command, log=Path(logs, "server.log"), ready=tcp_ready("127.0.0.1", port)),
    ):
        run = run_full_disk if options.small_disk else run_restart
        run(
            report, Testbed(Path(logs), f"http://127.0.0.1:{port}", options.result_bytes), Path(state_dir), options.jobs
        )
        files = count_files(Path(state_dir))
    report.check("files left after deleting all jobs", files, "= 0", files == 0)
    return report.finish()
