"""Run jobs on a real embedding model while each process is killed twice with SIGKILL.

Each job has its own text, and its result must equal the server's direct answer for that text. Jobs are submitted
during the kills, with an Idempotency-Key, and repeated until they get a 202. In the run `files`, requests and results
are padded, so that the private Redis stores them as files.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random

import requests

from lab.ports import free_port
from lab.process import LabError, Process, tcp_ready, wait_until
from lab.real_servers.locations import APPS, ROOT
from lab.redis import RedisServer
from lab.serve import Serve
from lab.simulations.report import Report
from trimtab_gateway.jobs.storage.body_folder import FOLDER_NAME

VICTIMS = ("forwarder", "Envoy", "gateway", "servers", "Redis")
PATIENCE_SECONDS = 300.0
TOLERANCE = 1e-4
RUNS = ("private", "files", "external")
EXAMPLE = Path("examples/embeddings")
WORDS = ("cat", "market", "password", "river", "engine", "window", "music", "winter")
"""Each is one token."""


def start_server(folder: Path, port: int) -> Process:
    """Install the example's environment, and start its service on one core."""
    subprocess.run(["make", "--silent", f"PYTHON={sys.executable}", EXAMPLE / ".venv/.ready"], cwd=ROOT, check=True)
    core = max(os.sched_getaffinity(0))
    uvicorn = ROOT / EXAMPLE / ".venv/bin/uvicorn"
    return Process.start(
        "uvicorn",
        ["taskset", "--cpu-list", str(core), str(uvicorn), "padded_service:app", f"--port={port}", "--no-access-log"],
        log=folder / "uvicorn.log",
        env={
            **os.environ,
            "OPENBLAS_NUM_THREADS": "1",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "PYTHONPATH": str(APPS),
        },
        folder=ROOT / EXAMPLE,
        ready=tcp_ready("127.0.0.1", port),
        ready_within_seconds=PATIENCE_SECONDS,
    )


def count_files(state_dir: Path) -> int:
    """Return the number of bodies on the disk."""
    return len(list(state_dir.glob(f"{FOLDER_NAME}/*")))


class Deployment(ExitStack):
    """Two servers, a gateway and its Redis, of which each can be killed and started again."""

    def __init__(self, folder: Path, *, has_private_redis: bool) -> None:
        super().__init__()
        self._folder = folder
        self._ports = [free_port(), free_port()]
        self.server_urls = [f"http://127.0.0.1:{port}" for port in self._ports]
        self._redis = None if has_private_redis else self.enter_context(RedisServer.start(folder, persistent=True))
        self._storage = f"--redis-url={self._redis.url}" if self._redis else f"--state-dir={folder}"
        self._start_servers()
        self._start_gateway()

    def _start_servers(self) -> None:
        self._servers = [self.enter_context(start_server(self._folder, port)) for port in self._ports]

    def _start_gateway(self) -> None:
        log = self._folder / f"serve-{free_port()}.log"
        self.gateway = self.enter_context(Serve(log, *self.server_urls, "--jobs", self._storage))

    def kill(self, victim: str) -> None:
        """Kill one part, and restart it unless the gateway does."""
        if victim == "servers":
            for server in self._servers:
                server.kill()
            self._start_servers()
        elif victim == "gateway":
            self.gateway.process.kill()
            self._start_gateway()
        elif victim == "Redis" and self._redis:
            self._redis.process.kill()
            self._redis.restart()
        else:
            command = {"forwarder": "trimtab_gateway.jobs", "Envoy": "--config-path", "Redis": "redis-server"}[victim]
            wait_until(lambda: bool(self.gateway.child_pid(command)), PATIENCE_SECONDS, victim)
            pid = self.gateway.child_pid(command)
            if pid is None:
                raise LabError(f"the {victim} ended before it was killed")
            os.kill(pid, signal.SIGKILL)

    def wait_for_files(self, expected: int) -> int:
        """Return the number of bodies on the disk, once the sweeper has had time to bring it down to this."""
        with suppress(LabError):
            wait_until(lambda: count_files(self._folder) <= expected, 60, "the sweeper")
        return count_files(self._folder)

    def call(self, method: str, path: str, headers: dict[str, str], **options: object) -> requests.Response:
        """Call the gateway until it answers with something other than 503."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while time.monotonic() < deadline:
            with suppress(requests.RequestException):
                response = requests.request(method, self.gateway.url + path, headers=headers, timeout=90, **options)
                if response.status_code != requests.codes.service_unavailable:
                    return response
            time.sleep(0.2)
        raise TimeoutError(f"{method} {path}")


def run(report: Report, deployment: Deployment, name: str, count: int, random: Random) -> None:
    """Submit jobs in rounds, kill one part in the middle of each, and check all results."""
    texts = [" ".join(random.choices(WORDS, k=100)) for _ in range(count)]
    victims = random.sample(VICTIMS * 2, 2 * len(VICTIMS))
    locations: list[str] = []
    interrupted = 0
    path = "/embed_padded" if name == "files" else "/embed"
    padding = " " * 100_000 if name == "files" else ""

    def submit(number: int) -> str:
        headers = {"Prefer": "respond-async", "Idempotency-Key": str(number)}
        return deployment.call("POST", path, headers, json={"padding": padding, "text": texts[number]}).headers[
            "Location"
        ]

    def is_pending(location: str) -> bool:
        return deployment.call("GET", location, {}).json()["status"] in ("queued", "running")

    with ThreadPoolExecutor(4) as threads:
        for turn, victim in enumerate(victims):
            numbers = range(turn * count // len(victims), (turn + 1) * count // len(victims))
            split = len(numbers) * 3 // 4
            locations += threads.map(submit, numbers[:split])
            deployment.call("GET", locations[-split], {"Prefer": "wait=60"})  # the servers are at work
            interrupted += is_pending(locations[-1])
            rest = threads.map(submit, numbers[split:])
            deployment.kill(victim)
            locations += rest
    correct = 0
    for text, location in zip(texts, locations, strict=True):
        result = deployment.call("GET", f"{location}/result", {"Prefer": "wait=60"})
        expected = requests.post(f"{deployment.server_urls[0]}/embed", json={"text": text}, timeout=60).json()
        correct += result.ok and max(abs(a - b) for a, b in zip(result.json(), expected, strict=True)) < TOLERANCE
    report.row(redis=name, jobs=count, kills=len(victims), with_a_backlog=interrupted, own_result=correct)
    report.check(f"{name}: jobs with their own result", correct, f"= {count}", correct == count)
    if name == "files":
        files = deployment.wait_for_files(count)
        report.check("files, one for each result", files, f"= {count}", files == count)
        for location in locations:
            deployment.call("DELETE", location, {})
        files = deployment.wait_for_files(0)
        report.check("files left after deleting all jobs", files, "= 0", files == 0)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench job-crashes", description=__doc__)
    parser.add_argument("--jobs", type=int, default=1000, help="default: %(default)s")
    parser.add_argument("--seed", type=int, default=0, help="for the texts and the order of the kills")
    parser.add_argument("--redis", choices=RUNS, nargs="+", default=RUNS)
    options = parser.parse_args(argv)
    report = Report("jobs on a real model, while each process is killed")
    for name in options.redis:
        with (
            tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder,
            Deployment(Path(folder), has_private_redis=name != "external") as deployment,
        ):
            run(report, deployment, name, options.jobs, Random(options.seed))
    return report.finish()
