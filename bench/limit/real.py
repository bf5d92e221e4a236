"""`make bench-limit-real`: compare the adaptive concurrency limit with static limits, on real processes.

The testbed has real Redis and Prometheus, the queue with an endless backlog, two worker processes, the controller, and
four model servers with a known number of slots. Halfway through, each server loses half of its slots. Goodput
(completions/s within the SLO) and p95 latency come from the queue's own counters.
"""

from __future__ import annotations

import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import yaml
from redis import Redis

from bench.report import Report
from lab.fleet import Fleet, ServerSpec, free_network
from lab.ports import free_port
from lab.process import Process, http_ready, wait_until
from lab.prometheus import PrometheusServer, Target
from lab.redis import RedisServer
from trimtab import RequestQueue
from trimtab.contract import Keys
from trimtab.queue import Inspection, Window, between
from trimtab.queue.counters import bucket_bound_seconds

SERVERS = 4
SLOTS = 6
SERVICE_SECONDS = 0.2
WORKERS = 2
KNEE = SERVERS * SLOTS
SLO_BUCKET = 37
SLO_SECONDS = bucket_bound_seconds(SLO_BUCKET)
"""0.61 s, three times the mean. It is a bucket bound of the queue's histogram, so goodput is counted exactly."""
BACKLOG = 2000
STATIC_LIMITS = (16, 20, 24, 28, 32, 40)
STATIC_LIMITS_HALVED = (8, 12, 16, 20)
SETTLE_SECONDS = 3.0
STATIC_SECONDS = 9.0
ADAPTIVE_SECONDS = 40.0
REACH_SECONDS, REACT_SECONDS = 30.0, 15.0
KEY, QUEUE = "models/model-service", "requests"
LABELS = {"namespace": "models", "service": "model-service"}
POLICY = {
    "apiVersion": "trimtab/v1",
    "kind": "LoadPolicy",
    "metadata": {"name": "model-service", "namespace": "models"},
    "spec": {
        "interval": "5s",
        "instances": {"selector": LABELS, "endpoint": "http://{instance}"},
        "signals": {"preset": "fastapi", "window": "10s", "freshFor": "20s"},
        "slo": {"latency": f"{SLO_SECONDS:.4f}s", "quantile": 0.95, "errors": "5%"},
        "concurrency": {"queue": QUEUE, "perInstance": 2, "min": 2, "max": 1000, "adaptive": True},
    },
}


@dataclass(frozen=True)
class Result:
    """One measurement: rates in requests/s, the p95 latency in seconds, and the mean limit."""

    goodput: float
    throughput: float
    p95: float
    limit: float


class Testbed:
    """All processes of the benchmark except the controller, which runs only inside `adaptive()`."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        port = free_port()
        make = ServerSpec(slots=SLOTS, service_seconds=SERVICE_SECONDS)
        self.fleet = stack.enter_context(Fleet(folder, f"{free_network(port)}.0", port, (make,)))
        servers = [self.fleet.start(f"server-{i}") for i in range(SERVERS)]
        self.redis = stack.enter_context(RedisServer.start(folder / "redis"))
        targets = [Target(s.address, {"pod": s.name, **LABELS}) for s in servers]
        self.prometheus = stack.enter_context(PrometheusServer.start(folder / "prometheus", targets=targets))
        self.client = Redis.from_url(self.redis.url)
        self.queue = RequestQueue(KEY, name=QUEUE, redis=self.redis.url, max_length=100_000)
        stack.callback(self.queue.close)
        for n in range(WORKERS):
            command = [sys.executable, "-m", "bench.limit.worker", KEY, QUEUE, self.redis.url]
            command += [s.endpoint for s in servers]
            stack.enter_context(Process.start(f"worker {n}", command, log=folder / f"worker-{n}.log"))
        stop = threading.Event()
        producer = threading.Thread(target=self._produce, args=(stop,), daemon=True)
        producer.start()
        stack.callback(producer.join)
        stack.callback(stop.set)

    def _produce(self, stop: threading.Event) -> None:
        """Refill the backlog until stopped."""
        while not stop.wait(0.2):
            missing = BACKLOG - self.queue.inspect().waiting
            for _ in range(0, max(missing, 0), 500):
                self.queue.enqueue_many([b""] * 500)

    def inspect_queue(self) -> Inspection:
        """Read the queue's counters."""
        return self.queue.inspect()

    def limit(self) -> int:
        """Read the current concurrency limit from Redis, or 0 if there is none."""
        return int(self.client.get(Keys(KEY).limit) or 0)

    def measure(self, seconds: float) -> Result:
        """Measure goodput, throughput, p95 latency and the mean limit for this many seconds."""
        start = self.inspect_queue()
        end = time.monotonic() + seconds
        limits = []
        while time.monotonic() < end:
            time.sleep(0.25)
            limits.append(self.limit())
        last = self.inspect_queue()
        window = between(start, last)
        assert isinstance(window, Window), window
        good = sum(n for i, n in window.service.items() if i <= SLO_BUCKET)
        p95 = window.service_quantile_seconds(0.95) or float("inf")
        return Result(good / window.seconds, window.completions_per_second, p95, sum(limits) / len(limits))

    def measure_static(self, limit: int) -> Result:
        """Set a fixed limit, wait for the system to settle, and measure."""
        self.queue.set_limit(limit)
        wait_until(lambda: self.inspect_queue().in_flight <= limit, 60, "the in-flight count to reach the limit")
        # Wait one more latency, so that no request from before the change is measured.
        time.sleep(SETTLE_SECONDS + limit * SERVICE_SECONDS / KNEE)
        return self.measure(STATIC_SECONDS)

    def set_slots(self, slots: int) -> None:
        """Change the number of slots of every model server."""
        for server in self.fleet.servers():
            server.control(slots=slots)

    @contextmanager
    def adaptive(self) -> Iterator[None]:
        """Run the controller, starting from its default limit."""
        self.client.delete(Keys(KEY).limit)
        policies = self.folder / "policies"
        policies.mkdir()
        (policies / "policy.yaml").write_text(yaml.safe_dump(POLICY))
        listen = f"127.0.0.1:{free_port()}"
        flags = [f"--policies={policies}", f"--prometheus-url={self.prometheus.url}", f"--redis-url={self.redis.url}"]
        flags += ["--kubernetes=off", f"--listen={listen}", "--log-format=json", "--log-level=debug"]
        with Process.start(
            "the controller",
            [sys.executable, "-m", "controller", "run", *flags],
            log=self.folder / "controller.log",
            ready=http_ready(f"http://{listen}/healthz"),
        ):
            wait_until(lambda: self.client.exists(Keys(KEY).limit), 60, "the first limit")
            yield


def add_row(report: Report, name: str, result: Result, knee: int) -> None:
    """Add one measurement to the report."""
    report.row(
        limit=name,
        knee=knee,
        mean_limit=round(result.limit, 1),
        goodput_per_s=round(result.goodput, 1),
        throughput_per_s=round(result.throughput, 1),
        p95_s=round(result.p95, 3),
    )


def main() -> int:
    """Measure the static and adaptive limits, print the comparison, and return the exit code."""
    report = Report("limit-real")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
        testbed = Testbed(folder, stack)
        wait_until(lambda: testbed.client.hexists(Keys(KEY).queue(QUEUE).counters, "totals"), 60, "the first requests")
        full_capacity = {limit: testbed.measure_static(limit) for limit in STATIC_LIMITS}
        too_low = testbed.measure_static(5)
        testbed.set_slots(SLOTS // 2)
        half_capacity = {limit: testbed.measure_static(limit) for limit in STATIC_LIMITS_HALVED}
        testbed.set_slots(SLOTS)
        testbed.queue.set_limit(SERVERS * 2)
        with testbed.adaptive():
            time.sleep(REACH_SECONDS)
            ours = testbed.measure(ADAPTIVE_SECONDS)
            testbed.set_slots(SLOTS // 2)
            time.sleep(REACT_SECONDS)
            ours_half = testbed.measure(ADAPTIVE_SECONDS)
        testbed.set_slots(SLOTS)
        too_high = testbed.measure_static(1000)
        best = max(full_capacity.values(), key=lambda r: r.goodput)
        best_half = max(half_capacity.values(), key=lambda r: r.goodput)
        for limit, result in full_capacity.items():
            add_row(report, f"static {limit}", result, KNEE)
        add_row(report, "static 5", too_low, KNEE)
        add_row(report, "static 1000", too_high, KNEE)
        add_row(report, "adaptive", ours, KNEE)
        for limit, result in half_capacity.items():
            add_row(report, f"static {limit}, half of the slots", result, KNEE // 2)
        add_row(report, "adaptive, half of the slots", ours_half, KNEE // 2)
        for name, mine, theirs in (("", ours, best), (" after losing half", ours_half, best_half)):
            share, ratio = mine.goodput / theirs.goodput, mine.p95 / theirs.p95
            report.check(f"goodput{name}, of the best static limit", round(share, 3), ">= 0.9", share >= 0.9)
            report.check(f"p95{name}, of that at the best static limit", round(ratio, 2), "<= 1.5", ratio <= 1.5)
        for name, other in (("static 5", too_low), ("static 1000", too_high)):
            share = ours.goodput / max(other.goodput, 0.01)
            report.check(f"goodput against {name}", round(share, 2), "> 1", share > 1.0)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
