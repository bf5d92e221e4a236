"""The CPU time per job of the request queue, beside BullMQ for Python and Celery."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from bench.arguments import positive
from bench.report import Report
from lab.redis import RedisServer

ROOT = Path(__file__).resolve().parents[2]
WHEELS = ("bullmq==3.4.4", "celery==5.7.0", "hiredis", "packaging")
TIMEOUT_SECONDS = 600
MAX_SHARE_OF_BULLMQ = 1 / 3
CONTENDERS = (
    ("trimtab-threads", 1),
    ("trimtab-asyncio", 1),
    ("bullmq", 1),
    ("celery", 1),
    ("trimtab-threads", 16),
    ("trimtab-asyncio", 16),
    ("bullmq", 16),
)
"""Each library, and how many jobs its worker runs at once."""


class Cost(NamedTuple):
    """CPU microseconds per job. Redis's include enqueueing."""

    enqueue_us: float
    worker_us: float
    redis_us: float


def install(folder: Path) -> Path:
    """Install the peers into a virtual environment unless they are there, and return its Python."""
    python, marker = folder / "bin/python", folder / "installed"
    if not marker.exists() or marker.read_text() != str(WHEELS):
        subprocess.run([sys.executable, "-m", "venv", folder], check=True, timeout=TIMEOUT_SECONDS)
        pip = [str(python), "-m", "pip", "--quiet", "--disable-pip-version-check", "install", "--only-binary=:all:"]
        subprocess.run([*pip, *WHEELS], check=True, timeout=TIMEOUT_SECONDS)
        marker.write_text(str(WHEELS))
    return python


def measure(python: Path, library: str, concurrency: int, jobs: int) -> Cost:
    """Fill a new Redis with a backlog, and then let one worker empty it."""
    with tempfile.TemporaryDirectory() as folder, RedisServer.start(Path(folder)) as server, server.client() as client:

        def redis_seconds() -> float:
            usage: Any = client.info("cpu")
            return float(usage["used_cpu_user"] + usage["used_cpu_sys"])

        def run(role: str) -> float:
            command = [python, Path(__file__).with_name("contenders.py"), library, role, server.url, jobs, concurrency]
            environment = os.environ | {"PYTHONPATH": str(ROOT), "C_FORCE_ROOT": "1", "PYTHONWARNINGS": "ignore"}
            output = subprocess.check_output(list(map(str, command)), env=environment, timeout=TIMEOUT_SECONDS)
            return float(output.split()[-1])

        before = redis_seconds()
        seconds = (run("producer"), run("worker"), redis_seconds() - before)
    return Cost(*(value / jobs * 1e6 for value in seconds))


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench queue", description=__doc__)
    parser.add_argument("--jobs", type=positive(int), default=5000, help="in each backlog; default: %(default)s")
    parser.add_argument("--rounds", type=positive(int), default=3, help="the median counts; default: %(default)s")
    arguments = parser.parse_args(argv)
    python = install(ROOT / ".bench" / "queue-peers")
    report = Report("queue")
    rounds = [{each: measure(python, *each, arguments.jobs) for each in CONTENDERS} for _ in range(arguments.rounds)]
    for library, concurrency in CONTENDERS:
        costs = [results[library, concurrency] for results in rounds]
        share = median(each[library, concurrency].worker_us / each["bullmq", concurrency].worker_us for each in rounds)
        medians = Cost(*map(median, zip(*costs, strict=True)))
        report.row(library=library, at_once=concurrency, **medians._asdict(), worker_to_bullmq=share)
        if library.startswith("trimtab"):
            name = f"{library}, {concurrency} at once: the worker's CPU time relative to BullMQ's"
            report.check(name, share, "<= 0.333", share <= MAX_SHARE_OF_BULLMQ)
    return report.finish()
