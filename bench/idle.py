"""Measure the controller's steady-state CPU and memory with 10 policies of 10 instances at a 15 s interval.

Prometheus (100 targets), Redis and the control plane (10 Deployments of 10 pods, with HPAs) are real. Only the
controller's own usage is counted, from /proc. BENCH_ADAPTIVE=1 adds the adaptive concurrency limiter.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from bench.report import Report
from lab.cluster.binaries import find_binaries
from lab.cluster.control_plane import Cluster
from lab.emulator.emulator import Emulator
from lab.ports import free_port
from lab.process import Process, http_ready, wait_until
from lab.prometheus import PrometheusServer, Target
from lab.redis import RedisServer
from trimtab import RequestQueue

POLICIES, INSTANCES = 10, 10
INTERVAL_SECONDS = 15
ADAPTIVE = os.environ.get("BENCH_ADAPTIVE", "0") == "1"
"""Whether to enable the adaptive concurrency limiter, which runs every second."""
MEASURED_SECONDS = float(os.environ.get("BENCH_SECONDS", "120"))
MEMORY_LIMIT_MB, CPU_LIMIT_PERCENT = 150.0, 2.0
NAMESPACE = "models"

POLICY = """\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {{name: service-{n}, namespace: models}}
spec:
  interval: {interval}s
  instances:
    selector: {{namespace: models, service: service-{n}}}
  signals:
    preset: fastapi
    cpu: {{query: "max by ($by) (model_slots_busy_ratio{{$selector}})"}}
  routing:
  concurrency: {{queue: queue-{n}, adaptive: {adaptive}}}
  scaling:
    scaleTargetRef: {{kind: Deployment, name: service-{n}}}
    minReplicas: {{from: 10, to: 12}}
    maxReplicas: {{from: 20, to: 30}}
"""


class _Exporter(BaseHTTPRequestHandler):
    """Serves, on every path, the metrics of a half-busy instance with 10 requests/s of 50 ms each."""

    def do_GET(self) -> None:
        served = time.time() % 1e6 * 10.0
        body = (
            f'http_request_duration_seconds_count{{handler="/predict",method="POST"}} {served:.1f}\n'
            f'http_request_duration_seconds_sum{{handler="/predict",method="POST"}} {served * 0.05:.3f}\n'
            f"http_request_duration_highr_seconds_count {served:.1f}\n"
            f'http_request_duration_highr_seconds_bucket{{le="0.1"}} {served:.1f}\n'
            f'http_request_duration_highr_seconds_bucket{{le="+Inf"}} {served:.1f}\n'
            f'http_requests_total{{handler="/predict",method="POST",status="2xx"}} {served:.1f}\n'
            "http_requests_inprogress 1\nmodel_slots_busy_ratio 0.5\n"
        ).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_args: object) -> None:
        """Suppress the access log."""


@contextmanager
def exporter() -> Iterator[int]:
    """Serve fake instance metrics on loopback during the block, and yield the port."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), _Exporter)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield server.server_address[1]
    finally:
        server.shutdown()
        server.server_close()


def deployment(name: str) -> dict[str, Any]:
    """Build a Deployment with INSTANCES replicas."""
    container = {"name": "model", "image": "none", "resources": {"requests": {"cpu": "1", "memory": "1Gi"}}}
    template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}}
    spec = {"replicas": INSTANCES, "selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}


def start_control_plane(folder: Path) -> tuple[Cluster | Emulator, str]:
    """Start a real control plane, or else the emulator; return it with "real" or "emulated"."""
    binaries = find_binaries()
    if isinstance(binaries, str):
        print(f"bench-idle: {binaries}; using the emulator")
        return Emulator.start(folder), "emulated"
    return Cluster.start(folder, binaries=binaries, hpa_sync_seconds=15.0), "real"


def list_ready_pods(plane: Cluster | Emulator) -> list[tuple[str, str]]:
    """Return the app label and name of each ready pod."""
    pods = plane.api().get(f"/api/v1/namespaces/{NAMESPACE}/pods")["items"]
    return [(pod["metadata"]["labels"]["app"], pod["metadata"]["name"]) for pod in pods if _ready(pod)]


def _ready(pod: dict[str, Any]) -> bool:
    return any(c["type"] == "Ready" and c["status"] == "True" for c in pod["status"].get("conditions", ()))


def cpu_seconds(pid: int) -> float:
    """Return the user and system CPU time that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory_mb(pid: int) -> dict[str, float]:
    """Return a process's current and peak resident memory in MiB, as `now` and `peak`."""
    status = Path(f"/proc/{pid}/status").read_text().splitlines()
    kib = {line.partition(":")[0]: int(line.split()[1]) for line in status if line.startswith(("VmRSS", "VmHWM"))}
    return {"now": kib["VmRSS"] / 1024, "peak": kib["VmHWM"] / 1024}


def read_metric(url: str, line: str) -> float:
    """Return the value of the series `line` on a metrics page, or 0 if it is absent."""
    with urllib.request.urlopen(url, timeout=60) as answer:
        samples = [text for text in answer.read().decode().splitlines() if text.startswith(line + " ")]
    return float(samples[0].rpartition(" ")[2]) if samples else 0.0


def count_up_targets(url: str) -> int:
    """Return the number of targets that Prometheus has scraped successfully."""
    with urllib.request.urlopen(f"{url}/api/v1/query?query=sum(up)", timeout=5) as answer:
        result = json.load(answer)["data"]["result"]
    return int(result[0]["value"][1]) if result else 0


def main() -> int:
    report = Report("idle")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
        policies = folder / "policies"
        policies.mkdir()
        for n in range(POLICIES):
            (policies / f"{n}.yaml").write_text(
                POLICY.format(n=n, interval=INTERVAL_SECONDS, adaptive=str(ADAPTIVE).lower())
            )
        plane, kind = start_control_plane(folder / "plane")
        stack.callback(plane.stop)
        api = plane.api()
        api.post("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        plane.metrics.set(NAMESPACE, "*", 0.7, 5e8)
        for n in range(POLICIES):
            api.post(f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments", deployment(f"service-{n}"))
        wait_until(lambda: len(list_ready_pods(plane)) == POLICIES * INSTANCES, 120, "100 ready pods")
        port = stack.enter_context(exporter())
        targets = [
            Target(
                f"127.0.0.1:{port}", {"__metrics_path__": f"/{pod}", "namespace": NAMESPACE, "service": app, "pod": pod}
            )
            for app, pod in list_ready_pods(plane)
        ]
        prometheus = stack.enter_context(
            PrometheusServer.start(folder / "prometheus", targets=targets, scrape_interval="5s")
        )
        # A controller that starts before the first scrape would report that the preset has no series.
        wait_until(lambda: count_up_targets(prometheus.url) == POLICIES * INSTANCES, 60, "every target's first scrape")
        redis = stack.enter_context(RedisServer.start(folder / "redis"))
        for n in range(POLICIES if ADAPTIVE else 0):
            with RequestQueue(f"{NAMESPACE}/service-{n}", name=f"queue-{n}", redis=redis.url) as queue:
                queue.enqueue(b"")
                queue.complete(queue.take()[0])
        listen = free_port()
        url = f"http://127.0.0.1:{listen}/metrics"
        controller = stack.enter_context(
            Process.start(
                "trimtab",
                [
                    sys.executable, "-m", "controller", "run", f"--policies={policies}",
                    f"--prometheus-url={prometheus.url}",
                    f"--redis-url={redis.url}", f"--kubeconfig={plane.kubeconfig}", "--kubernetes=kubeconfig",
                    f"--listen=127.0.0.1:{listen}", "--log-format=json", f"--journal={folder / 'journal'}",
                ],
                log=folder / "controller.log",
                ready=http_ready(f"http://127.0.0.1:{listen}/readyz"),
            )
        )  # fmt: skip
        # Exclude startup: wait for the first publishes, the creation of the HPAs, and a full metrics window.
        wait_until(lambda: read_metric(url, 'trimtab_ticks_total{result="ok"}') >= 6, 240, "six quiet ticks")
        started, cpu, ticks = (
            time.monotonic(),
            cpu_seconds(controller.pid),
            read_metric(url, 'trimtab_ticks_total{result="ok"}'),
        )
        time.sleep(MEASURED_SECONDS)
        elapsed = time.monotonic() - started
        percent = 100.0 * (cpu_seconds(controller.pid) - cpu) / elapsed
        memory = memory_mb(controller.pid)
        measured_ticks = read_metric(url, 'trimtab_ticks_total{result="ok"}') - ticks
        requests = int(read_metric(url, 'trimtab_actions_total{actuator="hpa",result="done"}'))
        log = [
            json.loads(line) for line in (folder / "controller.log").read_text().splitlines() if line.startswith("{")
        ]
        problems = [line for line in log if line["event"] in ("tick missed", "problem", "bug")]
        report.row(
            kubernetes=kind, inner_loop="on" if ADAPTIVE else "off", policies=POLICIES,
            instances=POLICIES * INSTANCES, seconds=round(elapsed), ticks=measured_ticks,
            cpu_percent=round(percent, 2), ms_cpu_per_tick=round(10 * percent * elapsed / max(measured_ticks, 1.0), 1),
            memory_mb=round(memory["now"], 1), peak_mb=round(memory["peak"], 1), hpa_writes=requests,
            limit_writes=int(read_metric(url, 'trimtab_actions_total{actuator="limit",result="done"}')),
        )  # fmt: skip
        expected = int(elapsed / INTERVAL_SECONDS)
        report.check("quiet ticks while measured", measured_ticks, f">= {expected - 1}", measured_ticks >= expected - 1)
        report.check("problems and missed ticks", len(problems), "0", not problems)
        report.check(
            "peak memory, MB", round(memory["peak"], 1), f"<= {MEMORY_LIMIT_MB:.0f}", memory["peak"] <= MEMORY_LIMIT_MB
        )
        report.check(
            "processor, % of a core", round(percent, 2), f"<= {CPU_LIMIT_PERCENT:.0f}", percent <= CPU_LIMIT_PERCENT
        )
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
