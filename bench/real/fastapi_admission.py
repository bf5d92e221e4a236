"""Check admission control on a real embedding model behind FastAPI, which reports neither its slots nor its queue.

The server is that of `make example`, on one core. The load is half of the measured capacity, and then twice it.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from random import Random

from bench.real.overload import Outcome, Workload, compare, post
from bench.real.servers import ROOT
from bench.report import Report
from lab.ports import free_port
from lab.process import Process, tcp_ready

EXAMPLE = Path("examples/embeddings")
WORDS = ("cat", "market", "password", "river", "engine", "window", "music", "winter")
"""Each is one token."""
MEAN_TOKENS = 80
"""Lengths vary by half around this, which keeps them below the model's limit of 128."""
CLIENTS = 8
START_SECONDS = 300.0
"""The first start downloads the model."""


async def send(latency_seconds: float, url: str, random: Random) -> Outcome:
    """Embed one text, and judge the response."""
    tokens = round(MEAN_TOKENS * random.uniform(0.5, 1.5))
    response = await post(url, "/embed", {"text": " ".join(random.choices(WORDS, k=tokens))})
    return response.judge(latency_seconds)


def start_server(folder: Path, port: int, app: str = "service:app") -> Process:
    """Install the example's environment, and start its service, or one in `apps/`, on one core."""
    subprocess.run(["make", "--silent", f"PYTHON={sys.executable}", EXAMPLE / ".venv/.ready"], cwd=ROOT, check=True)
    core = max(os.sched_getaffinity(0))
    uvicorn = ROOT / EXAMPLE / ".venv/bin/uvicorn"
    return Process.start(
        "uvicorn",
        ["taskset", "--cpu-list", str(core), str(uvicorn), app, f"--port={port}", "--no-access-log"],
        log=folder / "uvicorn.log",
        env={
            **os.environ,
            "OPENBLAS_NUM_THREADS": "1",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "PYTHONPATH": str(Path(__file__).with_name("apps")),
        },
        folder=ROOT / EXAMPLE,
        ready=tcp_ready("127.0.0.1", port),
        ready_within_seconds=START_SECONDS,
    )


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench fastapi-admission", description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0, help="length of each phase; default: %(default)s")
    parser.add_argument("--latency", type=float, default=1.0, help="the SLO in seconds; default: %(default)s")
    options = parser.parse_args(argv)
    report = Report("admission control on a real embedding model behind FastAPI")
    workload = Workload("embeddings", f"latency={options.latency:g}s", CLIENTS, partial(send, options.latency))
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as name, start_server(Path(name), port):
        compare(report, Path(name), f"http://127.0.0.1:{port}", workload, options.seconds)
    return report.finish()
