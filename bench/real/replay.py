"""`make bench-real-replay SERVER=fastapi`: test `trimtab replay` on held-out minutes from real servers.

Five single-server services, each limited to a tenth of a core, serve 12-minute days with quiet nights and frequent
overload at noon. Replay reads their metrics from a real Prometheus, and its holdout score says how often it predicted
SLO compliance correctly.

BENCH_MINUTES (48) is the length of the recording, which is kept in out/ for `trimtab replay --from-file`.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from math import inf
from pathlib import Path

import yaml

from bench.real.__main__ import START_SECONDS, load_shipped_policy, raise_priority
from bench.real.kubelet import usage
from bench.real.servers import PORT, SERVERS, install, start
from bench.replay.fleet import daily_trace
from bench.report import Report
from lab.connections import Client
from lab.fleet import free_network
from lab.load import SIGMA
from lab.process import Process, http_ready
from lab.prometheus import PrometheusServer, Target
from lab.throttle import run_in_background
from trimtab_controller.commands.replay.history_file import HistoryFile, fetch_histories
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.policy.files import PolicyFile
from trimtab_controller.policy.load import load_strict
from trimtab_controller.replay.backtest import run_backtest
from trimtab_controller.settings import Settings, Url

SERVICES = ("one", "two", "three", "four", "five")
CPU_QUOTA_CORES, POLL_SECONDS, MAX_BURST_SECONDS = 0.1, 0.01, 0.02
"""The CPU quota in cores, the polling period, and the most unused quota that carries over."""
DAY_HOURS, SLO_SECONDS, WORK = 0.2, 1.0, 0.2
"""Answers are short, so that a tenth of a core gives enough of them for a percentile in each minute."""
PROBE_CONCURRENCY, PROBE_SECONDS, TIMEOUT_SECONDS = 16, 30.0, 10.0


@contextmanager
def enforce_cpu_quota(processes: list[Process]) -> Iterator[None]:
    """Enforce a CPU quota on each process by pausing it whenever it has used up its share."""

    def watch(end: threading.Event) -> None:
        used, quota_left, last = dict[Process, float](), dict.fromkeys(processes, 0.0), time.monotonic()
        while not end.wait(POLL_SECONDS):
            now = time.monotonic()
            for process in processes:
                seconds = used.get(process, inf)
                with suppress(OSError):  # a thread exited during the read
                    seconds = usage(process.pid)[0]
                quota_left[process] = min(quota_left[process] + CPU_QUOTA_CORES * (now - last), MAX_BURST_SECONDS)
                quota_left[process] -= max(0.0, seconds - used.get(process, seconds))
                used[process] = seconds
                process.signal(signal.SIGCONT if quota_left[process] > 0.0 else signal.SIGSTOP)
            last = now

    try:
        with run_in_background(watch):
            yield
    finally:
        for process in processes:
            process.signal(signal.SIGCONT)


class Users:
    """The simulated users of one server."""

    def __init__(self, kind: str, host: str, seed: int) -> None:
        self._server, self._endpoint = SERVERS[kind], f"http://{host}:{PORT}"
        self._client, self._rng, self._seed = Client(self._server.path), random.Random(seed), seed

    async def send_request(self) -> None:
        """Send one request, and wait for its response or a timeout."""
        work = WORK * self._server.usual * self._rng.lognormvariate(-SIGMA * SIGMA / 2, SIGMA)
        with suppress(OSError, EOFError, TimeoutError):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await self._client.post(self._endpoint, (self._server.body % work).encode())

    async def measure_capacity(self) -> float:
        """Measure the server's saturated throughput in requests/s."""
        deadline, completed = time.monotonic() + PROBE_SECONDS, 0

        async def one() -> None:
            nonlocal completed
            while time.monotonic() < deadline:
                await self.send_request()
                completed += 1

        await asyncio.gather(*(one() for _ in range(PROBE_CONCURRENCY)))
        return completed / PROBE_SECONDS

    async def send_daily_load(self, minutes: int) -> float:
        """Send open-loop load in a daily pattern, and return the server's measured capacity in requests/s."""
        limit, days_ = (
            await self.measure_capacity(),
            daily_trace(round(minutes / 60 / DAY_HOURS) + 1, DAY_HOURS, self._seed),
        )
        at = started_at = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            while (minute := int(at - started_at) // MINUTE) < minutes:
                at += self._rng.expovariate(limit * days_.rate[minute])
                await asyncio.sleep(at - time.monotonic())
                tasks.create_task(self.send_request())
        return limit


def policy(kind: str, name: str) -> PolicyFile:
    """Build a service's policy file from the shipped policy."""
    document = load_shipped_policy(SERVERS[kind].policy)
    document["metadata"]["name"] = document["spec"]["instances"]["selector"]["service"] = name
    document["spec"]["slo"] = {"latency": f"{SLO_SECONDS:g}s"}
    del document["spec"]["concurrency"]
    return PolicyFile(f"{name}.yaml", yaml.safe_dump(document).encode())


async def record(kind: str, hosts: list[str], minutes: int) -> list[float]:
    """Send load to all servers, and return each one's capacity in requests/s."""
    users = [Users(kind, host, seed) for seed, host in enumerate(hosts, 1)]
    return await asyncio.gather(*(each.send_daily_load(minutes) for each in users))


def main() -> int:
    kind, minutes = os.environ.get("SERVER", "fastapi"), int(os.environ.get("BENCH_MINUTES", "48"))
    programs, version = install(kind)
    report, history = Report(f"replay of a real {version}"), Path("out/real.jsonl")
    history.parent.mkdir(exist_ok=True)
    history.unlink(missing_ok=True)
    policies = list(load_strict([policy(kind, name) for name in SERVICES]))
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
        network = free_network(PORT, addresses=len(SERVICES), fleets=1)
        hosts = [f"{network}.0.{n}" for n in range(1, len(SERVICES) + 1)]
        targets = list[Target]()
        servers = [
            stack.enter_context(start(kind, programs, h, folder / n)) for n, h in zip(SERVICES, hosts, strict=True)
        ]
        for name, host, server in zip(SERVICES, hosts, servers, strict=True):
            server.wait_ready(http_ready(f"http://{host}:{PORT}{SERVERS[kind].health}"), START_SECONDS)
            raise_priority(server)
            labels = {"namespace": "models", "service": name, "pod": f"{name}-0"}
            targets.append(Target(f"{host}:{SERVERS[kind].metrics_port}", labels))
        stack.enter_context(enforce_cpu_quota(servers))
        prometheus = stack.enter_context(
            PrometheusServer.start(folder / "prometheus", targets=targets, scrape_interval="5s", retention="1d")
        )
        print(f"recording at {prometheus.url}", flush=True)
        started_at = int(time.time()) // MINUTE * MINUTE
        limits = asyncio.run(record(kind, hosts, minutes))
        settings = Settings(prometheus_url=Url(prometheus.url), kubernetes="off")
        past = fetch_histories(
            settings, policies, HistoryFile(history), started_at, int(time.time()) // MINUTE * MINUTE
        )
        verdicts = [run_backtest(one.policy, one.past) for one in past]
    judged = right = 0
    for limit, verdict in zip(limits, verdicts, strict=True):
        trust, capacity = verdict.holdout, verdict.capacity
        judged, right = judged + (trust.minutes if trust else 0), right + (trust.right if trust else 0)
        report.row(
            service=verdict.policy.key, takes_per_s=limit, said_per_s=capacity and capacity.per_second,
            minutes=len(verdict.history), over=verdict.runs["ran"].minutes_over,
            unseen=trust and trust.minutes, unseen_over=trust and trust.violations, right=trust and trust.right,
        )  # fmt: skip
    share = right / judged if judged else 0.0
    report.check(f"right about the SLO, of {judged} minutes not seen before", share, ">= 0.95", share >= 0.95)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
