"""Compare the latency of Envoy least-request, Trimtab's gateway and its client on a service that is not an LLM.

Each gets the same requests and its own four servers of unequal speed. The fastest then becomes 4 times slower.
A seed takes about 100 seconds in real time, and needs an otherwise idle machine.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from bench.report import Report
from lab.fleet import Fleet, Server, ServerSpec, free_network
from lab.gateway import Gateway, start_plain_envoy, write_servers
from lab.jsonl import JsonLinesTail
from lab.latency import summarize_latencies
from lab.load import TRIMTAB, LoadPlan, Phase
from lab.ports import free_port
from lab.process import LabError, Process, http_ready, wait_until
from lab.prometheus import PrometheusServer, Target
from lab.redis import RedisServer

LEAST_REQUEST = "least-request"
FULL_SCAN = "least-request-full-scan"
GATEWAY = "gateway"
SIDES = (LEAST_REQUEST, FULL_SCAN, GATEWAY, TRIMTAB)
"""The load generator sends the requests of the side `TRIMTAB` through the client library."""
MAX_P95_RATIOS = {LEAST_REQUEST: 0.8, FULL_SCAN: 0.95, TRIMTAB: 1.1}
"""The targets for the gateway's p95 latency, relative to each other side's."""

SERVERS = tuple(ServerSpec(4, 0.36, speed) for speed in (1.0, 0.9, 0.6, 0.4))
SLOWDOWN = 4.0
LOAD = 0.6
"""The offered load, as a share of the fleet's capacity after the slowdown."""
RATE = LOAD * (SERVERS[0].capacity() / SLOWDOWN + sum(spec.capacity() for spec in SERVERS[1:]))
WARM_UP = Phase("warm-up", 15.0, RATE)
BEFORE = Phase("before", 20.0, RATE)
AFTER = Phase("after", 40.0, RATE)

NAMESPACE = "models"
POLICY = """\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: SERVICE, namespace: models}
spec:
  interval: 5s                      # a third of the default, so that a run takes about a minute
  instances:
    selector: {namespace: models, service: SERVICE}
    endpoint: "http://{instance}"
  signals:
    preset: fastapi
    window: 10s
    freshFor: 20s
    utilisation:
      query: >-
        sum by ($by) (rate(model_slot_busy_seconds_total{$selector}[$window]))
        / sum by ($by) (model_slots{$selector})
  slo: {latency: 1s, quantile: 0.95, errors: 1%}
  routing: {}
"""


def start_control_plane(fleets: Mapping[str, Sequence[Server]], folder: Path, stack: ExitStack) -> str:
    """Start Prometheus, Redis and the controller for Trimtab's two sides, and return the URL of Redis."""
    policies = folder / "policies"
    policies.mkdir()
    targets = []
    for side in (GATEWAY, TRIMTAB):
        labels = {"namespace": NAMESPACE, "service": side}
        targets += [Target(server.address, {"pod": server.name, **labels}) for server in fleets[side]]
        (policies / f"{side}.yaml").write_text(POLICY.replace("SERVICE", side))
    prometheus = stack.enter_context(PrometheusServer.start(folder / "prometheus", targets=targets))
    redis = stack.enter_context(RedisServer.start(folder / "redis"))
    listen = f"127.0.0.1:{free_port()}"
    command = [sys.executable, "-m", "controller", "run", f"--policies={policies}", f"--listen={listen}"]
    command += [f"--prometheus-url={prometheus.url}", f"--redis-url={redis.url}", "--kubernetes=off"]
    ready = http_ready(f"http://{listen}/healthz")
    stack.enter_context(Process.start("the controller", command, log=folder / "controller.log", ready=ready))
    return redis.url


def start_proxy(side: str, endpoints: Sequence[str], redis_url: str, folder: Path, stack: ExitStack) -> str:
    """Start one proxy of a side, and return its URL."""
    if side == GATEWAY:  # servers without traffic have no series, so it needs a fallback until the first ranking
        return stack.enter_context(Gateway(folder, f"{NAMESPACE}/{side}", redis_url, fallback=endpoints)).url
    folder.mkdir()
    write_servers(folder / "servers.json", endpoints)
    port = free_port()
    options = {"selection_method": "FULL_SCAN"} if side == FULL_SCAN else {}
    stack.enter_context(start_plain_envoy(folder, port=port, servers=folder / "servers.json", **options))
    return f"http://127.0.0.1:{port}"


def run_seed(seed: int, instances: int, folder: Path, stack: ExitStack) -> list[dict[str, Any]]:
    """Run all sides at once, and return the load generator's rows.

    Raises:
        LabError: a component did not start, or the load generator failed.
    """
    port = free_port()
    network = free_network(port, fleets=len(SIDES))
    fleets = {}
    for number, side in enumerate(SIDES):
        fleet = stack.enter_context(Fleet(folder / side, f"{network}.{number}", port, SERVERS))
        fleets[side] = [fleet.start(f"server-{index}") for index in range(len(SERVERS))]
    redis_url = start_control_plane(fleets, folder, stack)
    for side, servers in fleets.items():
        urls = [server.endpoint for server in servers]
        if side != TRIMTAB:
            urls = [start_proxy(side, urls, redis_url, folder / f"{side}-{n}", stack) for n in range(instances)]
        (folder / f"{side}.json").write_text(json.dumps(urls))
    LoadPlan(
        phases=(WARM_UP, BEFORE, AFTER),
        contestants={side: str(folder / f"{side}.json") for side in SIDES},
        redis_url=redis_url,
        policy=f"{NAMESPACE}/{TRIMTAB}",
        seed=seed,
    ).write(folder / "plan.json")
    rows = folder / "rows.jsonl"
    command = [sys.executable, "-m", "lab.load", str(folder / "plan.json")]
    load = stack.enter_context(Process.start("the load generator", command, log=folder / "load.log", stdout=rows))
    wait_for_slowdown(JsonLinesTail(rows), load)
    for fastest, *_ in fleets.values():
        fastest.control(speed=fastest.spec.speed / SLOWDOWN)
    if load.wait(AFTER.seconds + 120.0) != 0:
        raise LabError("the load generator failed: " + " ".join(load.last_lines()))
    return [json.loads(line) for line in rows.read_text().splitlines()]


def wait_for_slowdown(tail: JsonLinesTail, load: Process) -> None:
    """Wait until the load generator has played the phases before the slowdown, or has exited."""
    start_times: list[float] = []

    def has_started() -> bool:
        start_times.extend(row["at"] for row in tail.read() if row["kind"] == "start")
        return bool(start_times) or not load.running()

    wait_until(has_started, 30.0, "the load")
    if start_times:
        load.wait(max(0.0, start_times[0] + WARM_UP.seconds + BEFORE.seconds - time.time()))


def add_phase(report: Report, phase: str, rows: Sequence[dict[str, Any]]) -> None:
    """Add a phase's rows and checks. An unfinished request counts with the time that it had waited."""
    p95 = {}
    for side in SIDES:
        requests = [row for row in rows if row.get("side") == side and row["phase"] == phase]
        stats = summarize_latencies(row["seconds"] for row in requests)
        p95[side] = stats.p95
        report.row(
            slowdown=phase,
            side="client" if side == TRIMTAB else side,
            requests=stats.count,
            failed=sum(row["status"] != 200 for row in requests),
            p50_s=stats.p50,
            p95_s=stats.p95,
            p99_s=stats.p99,
        )
    for side, limit in MAX_P95_RATIOS.items():
        ratio = p95[GATEWAY] / p95[side]
        name = "the client" if side == TRIMTAB else side
        report.check(f"{phase} the slowdown: the gateway's p95 / that of {name}", ratio, f"<= {limit}", ratio <= limit)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench gateway-latency", description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=(1, 2, 3), metavar="N", help="default: 1 2 3")
    parser.add_argument("--instances", type=int, choices=(1, 3), default=1, help="of each proxy; default: 1")
    options = parser.parse_args(argv)
    report = Report("latency on unequal servers, pooled over the seeds")
    rows = []
    for seed in options.seeds:
        with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder, ExitStack() as stack:
            rows += run_seed(seed, options.instances, Path(folder), stack)
    for phase in (BEFORE, AFTER):
        add_phase(report, phase.name, rows)
    return report.finish()
