"""`make bench-real SERVER=vllm`: compare the published weights with measured latencies on real servers.

Two instances get the same load: ten minutes at equal speed, then ten with the first paused for 10 ms out of every 20.
Prometheus scrapes every 15 s, and the controller uses the shipped policy. For BENCH_CPU, see kubelet.py.
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import tempfile
import time
import urllib.request
from collections.abc import Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from http.client import HTTPConnection
from pathlib import Path
from types import MappingProxyType
from typing import Any

import yaml

from bench.real.kubelet import Kubelet
from bench.real.servers import ENVIRONMENTS, PORT, ROOT, SERVERS, install, start
from bench.report import Report
from lab import load
from lab.fleet import free_network
from lab.ports import free_port
from lab.process import Process, http_ready, wait_until
from lab.prometheus import PrometheusServer, Target
from lab.redis import RedisServer
from lab.throttle import process_tree, throttle_process
from trimtab.contract import Keys, parse_ranking
from trimtab_controller.policy.schema import LoadPolicy

SETTLE_SECONDS = float(os.environ.get("BENCH_SETTLE", "120"))
"""The time excluded from the results after startup and after each change of speed."""
START_SECONDS = 900.0
RUN_SECONDS = 0.01
"""Shorter than a request: a server does not count the time before it reads one."""
FIRST = "instance-0"


def load_shipped_policy(name: str) -> dict[str, Any]:
    """Load the shipped policy for a preset, without the sections that need Kubernetes."""
    path = ROOT / f"policies/{name}.yaml"
    policy = yaml.safe_load((path if path.exists() else ROOT / "policies/fastapi.yaml").read_text())
    policy["spec"]["signals"]["preset"] = name
    policy["spec"]["mode"] = "enforce"
    del policy["spec"]["scaling"]
    return policy


class Environment:
    """The running model servers, Prometheus, Redis and controller."""

    def __init__(
        self,
        name: str,
        programs: Path,
        stack: ExitStack,
        count: int = 2,
        spec: Mapping[str, Any] = MappingProxyType({}),
    ) -> None:
        self.folder = folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
        self.server = server = SERVERS[name]
        network = free_network(PORT, addresses=count, fleets=1)
        self.hosts = [f"{network}.0.{i + 1}" for i in range(count)]
        self.servers = [
            stack.enter_context(start(name, programs, host, folder / f"instance-{i}"))
            for i, host in enumerate(self.hosts)
        ]
        for process in self.servers:
            raise_priority(process)
        for host, process in zip(self.hosts, self.servers, strict=True):
            process.wait_ready(http_ready(f"http://{host}:{PORT}{server.health}"), START_SECONDS)
            raise_priority(process)  # again, to include the children that it has started since
        policy = load_shipped_policy(server.policy)
        policy["spec"].update(spec)
        self.policy = LoadPolicy.model_validate(policy)
        labels = policy["spec"]["instances"]["selector"]
        targets = [
            Target(f"{host}:{server.metrics_port}", {"pod": f"instance-{i}", **labels})
            for i, host in enumerate(self.hosts)
        ]
        pods = {f"instance-{i}": process for i, process in enumerate(self.servers)}
        kubelet = stack.enter_context(Kubelet(labels["namespace"], pods))
        prometheus = PrometheusServer.start(
            folder / "prometheus",
            targets=[*targets, Target(kubelet.address)],
            scrape_interval=os.environ.get("BENCH_SCRAPE", "15s"),
            scrape_config={"honor_labels": True},
        )
        stack.enter_context(prometheus)
        self.redis = stack.enter_context(RedisServer.start(folder / "redis"))
        (folder / "policies").mkdir()
        (folder / "policies/policy.yaml").write_text(yaml.safe_dump(policy))
        listen = f"127.0.0.1:{free_port()}"
        flags = [f"--policies={folder / 'policies'}", f"--prometheus-url={prometheus.url}"]
        flags += [f"--redis-url={self.redis.url}", "--kubernetes=off", f"--listen={listen}"]
        stack.enter_context(
            Process.start(
                "the controller",
                [sys.executable, "-m", "controller", "run", *flags],
                log=folder / "controller.log",
                ready=http_ready(f"http://{listen}/healthz"),
            )
        )

    def start_load(self, seconds: float) -> Process:
        """Start an open-loop, round-robin load generator for the given duration."""
        endpoints, plan, rows = (self.folder / name for name in ("endpoints.json", "plan.json", "rows.jsonl"))
        endpoints.write_text(json.dumps([f"http://{host}:{PORT}" for host in self.hosts]))
        server = self.server
        load.LoadPlan(
            phases=(load.Phase("all", seconds, len(self.hosts) * server.rate),),
            contestants={load.ROUND_ROBIN: str(endpoints)},
            redis_url=self.redis.url,
            policy="bench/none",
            path=server.path,
            body=server.body,
            usual=server.usual,
        ).write(plan)
        command = [sys.executable, "-m", "lab.load", str(plan)]
        process = Process.start("the load", command, log=self.folder / "load.log", stdout=rows)
        raise_priority(process)
        wait_until(lambda: rows.exists() and rows.stat().st_size > 0, 60.0, "the load")
        return process

    def collect_weights(self, seconds: float) -> dict[float, float]:
        """Collect the first instance's weight from each new ranking, keyed by publish time."""
        weights = {}
        started_at = time.time()
        with self.redis.client() as client:
            while time.time() < started_at + seconds:
                text = client.get(Keys(self.policy.key).ranking)
                ranking = parse_ranking(text) if text else None
                if ranking and ranking.published_at >= started_at:
                    weights[ranking.published_at] = sum(e.weight for e in ranking.endpoints if e.instance == FIRST)
                time.sleep(1.0)
        return weights

    def completed_requests(self) -> list[tuple[int, float, float]]:
        """Return the instance index, end time and latency in seconds of each successful request."""
        started, *rows = (json.loads(line) for line in (self.folder / "rows.jsonl").read_text().splitlines())
        numbers = {f"http://{host}:{PORT}": i for i, host in enumerate(self.hosts)}
        return [
            (numbers[row["endpoint"]], started["at"] + row["due"] + row["seconds"], row["seconds"])
            for row in rows
            if row["kind"] == "request" and row["status"] == 200
        ]

    def capture(self, path: Path, version: str) -> None:
        """Save the first instance's metrics as a test fixture, after three valid requests and an invalid one."""
        host, server, outcomes = self.hosts[0], self.server, []
        headers = {"Content-Type": "application/json"}
        for work in (1.0, 1.0, 1.0, -1.0):
            connection = HTTPConnection(host, PORT, timeout=60)
            started_at = time.monotonic()
            connection.request("POST", server.path, server.body % (work * server.usual), headers)
            status = connection.getresponse().status
            outcomes.append(f"{status} after {time.monotonic() - started_at:.3f} s")
            connection.close()
        with urllib.request.urlopen(f"http://{host}:{server.metrics_port}/metrics", timeout=10) as answer:
            path.parent.mkdir(exist_ok=True)
            path.write_text(f"# {version}, which answered {', '.join(outcomes)}\n{answer.read().decode()}")
        print(f"{path.relative_to(ROOT)} has its metrics", flush=True)


def raise_priority(process: Process) -> None:
    """Raise a process tree's scheduling priority, so that background work does not distort the results.

    The autogroup is set too, because Linux divides CPU between sessions first.
    """
    nice = int(os.environ.get("BENCH_NICE", "-10"))
    with suppress(OSError):
        for pid in process_tree(process.pid):
            os.setpriority(os.PRIO_PROCESS, pid, nice)
            Path(f"/proc/{pid}/autogroup").write_text(str(nice))


def half_speed(process: Process) -> AbstractContextManager[None]:
    """Return a context manager that pauses the process for half of the time."""
    return throttle_process(process, 2.0, RUN_SECONDS)


def instance_stats(
    answers: list[tuple[int, float, float]], since: float, until: float
) -> tuple[list[float], list[float]]:
    """Return each instance's throughput in requests/s and mean latency over an interval."""
    seconds = [[length for number, end, length in answers if number == n and since < end <= until] for n in range(2)]
    return [len(s) / (until - since) for s in seconds], [statistics.fmean(s) if s else float("nan") for s in seconds]


def measure(report: Report, environment: Environment, phase: str, shares: dict[float, float], max_stdev: float) -> None:
    """Report one phase, checking that the weights match the latencies with a standard deviation up to `max_stdev`."""
    answers, window = environment.completed_requests(), environment.policy.spec.signals.window
    rates, latencies = instance_stats(answers, min(shares), max(shares))
    expected_shares = []
    for at in shares:
        _, (first, second) = instance_stats(answers, at - window, at)
        expected_shares.append(second / (first + second))
    mean, spread, expected_share = (
        statistics.fmean(shares.values()),
        statistics.stdev(shares.values()),
        statistics.fmean(expected_shares),
    )
    report.row(
        phase=phase,
        load_average=round(os.getloadavg()[2], 1),
        share=round(mean, 3),
        sd=round(spread, 3),
        by_response_time=round(expected_share, 3),
        its_sd=round(statistics.stdev(expected_shares), 3),
        **{f"per_s_{n}": round(rate, 2) for n, rate in enumerate(rates)},
        **{f"seconds_{n}": round(length, 3) for n, length in enumerate(latencies)},
    )
    print(phase, *(f"{share:.2f}" for share in shares.values()), flush=True)
    report.check(
        f"{phase}: mean share", round(mean, 3), f"{expected_share:.3f} +- 0.05", abs(mean - expected_share) <= 0.05
    )
    report.check(f"{phase}: standard deviation", round(spread, 3), f"<= {max_stdev:g}", spread <= max_stdev)


def main() -> int:
    name = os.environ.get("SERVER", "fastapi")
    if name not in SERVERS:
        print(f"SERVER={name} is not known; give one of {', '.join(SERVERS)}", file=sys.stderr)
        return 2
    seconds = float(os.environ.get("BENCH_SECONDS", "600"))
    programs, version = install(name)
    report = Report(f"real {version}")
    with ExitStack() as stack:
        environment = Environment(name, programs, stack)
        environment.capture(ENVIRONMENTS / "captured" / f"{name}.txt", version)
        stack.enter_context(environment.start_load(2 * (SETTLE_SECONDS + seconds) + 60.0))
        for phase, slowed, max_stdev in (
            ("equal", nullcontext(), 0.05),
            ("half speed", half_speed(environment.servers[0]), 0.06),
        ):
            with slowed:
                settling = environment.collect_weights(SETTLE_SECONDS)
                print(f"{phase}, settling", *(f"{share:.2f}" for share in settling.values()), flush=True)
                measure(report, environment, phase, environment.collect_weights(seconds), max_stdev)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
