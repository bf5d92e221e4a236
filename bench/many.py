"""`make bench-many`: check that no tick is missed with 500 and 2,000 policies of 20 instances, every 15 s.

The 500 policies run both in one namespace and in many. The controller and Redis are real. Prometheus is synthetic,
because scraping 40,000 servers would cost more than the controller does. The controller's own metrics are scraped every
15 s, as by the shipped PodMonitor, and that cost is included.

BENCH_BESIDE names another checkout, whose controller first runs 1,000 policies to give a machine-independent ratio.
BENCH_POLICIES selects a single size, and BENCH_TICKS sets the number of measured ticks.
"""

from __future__ import annotations

import json
import os
import re
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import ClassVar
from urllib.parse import parse_qs, urlsplit

from bench.idle import cpu_seconds, memory_mb
from bench.report import Report
from lab.ports import free_port
from lab.process import Process, http_ready
from lab.redis import RedisServer

LIMITS_BY_SIZE = {500: (256.0, 1.5), 2000: (384.0, 4.0)}
"""Limits on memory in MB (manifests/base allows 256) and on CPU seconds per tick, by number of policies."""
MAX_CPU_RATIO = 0.36
"""The limit on CPU per policy relative to 95a846f: 4 s for 2,000 policies where that takes 5.6 s for 1,000."""
INSTANCES = 20
TICKS = int(os.environ.get("BENCH_TICKS", "8"))
INTERVAL_SECONDS = 15

POLICY = """\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {{name: service-{n}, namespace: {namespace}}}
spec:
  interval: {interval}s
  instances: {{selector: {{namespace: {namespace}, service: service-{n}}}, endpoint: "http://{{pod}}:8000"}}
  signals: {{preset: fastapi}}
  routing: {{}}
  concurrency: {{queue: queue-{n}}}
"""

VALUES = (
    ("inprogress", 2.0),
    ("histogram_quantile", 0.08),
    ("http_requests_total", 0.0),
    ("duration_seconds_sum", 0.05),
    ("duration_seconds_count", 40.0),
    ("container_cpu", 0.5),
    ("working_set", 0.4),
    ("", 1.0),
)
"""Sample values by query substring. The first match wins."""


class SyntheticPrometheus(BaseHTTPRequestHandler):
    """A synthetic Prometheus that returns similar values for all instances of each service in a query.

    Each response is rendered once as a template, and later responses substitute new values.
    """

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True  # as Prometheus does: else each answer waits 40 ms for the client's ACK
    namespaces: dict[str, str]
    written: ClassVar[dict[str, bytes]] = {}

    def do_GET(self) -> None:
        params = parse_qs(urlsplit(self.path).query)
        query, now = params.get("query", [""])[0], float(params.get("time", ["0"])[0])
        value = now if "timestamp(" in query else next(value for part, value in VALUES if part in query)
        step, turn = 0.0 if value == now else 0.1 * value, int(now) // INTERVAL_SECONDS
        body = self.written.get(query) or self.written.setdefault(query, self._write(query))
        for place in range(5):
            body = body.replace(f"<{place}>".encode(), f"{value + step * ((place + turn) % 5):.3f}".encode())
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def _write(self, query: str) -> bytes:
        services = re.search(r'\bservice=~?"([^"]*)"', query)
        within = re.search(r'namespace=~?"([^"]*)"', query)
        selected_namespaces = set(within.group(1).split("|") if within else ())
        names = (
            services.group(1).split("|")
            if services
            else [s for s, n in self.namespaces.items() if n in selected_namespaces]
        )
        rows = ",".join(
            f'{{"metric":{{"namespace":"{self.namespaces[name]}",'
            + f'"service":"{name}",' * bool(services)
            + f'"pod":"{name}-7d9f8b6c5d-{n:05}"}},"value":[0,"<{n % 5}>"]}}'
            for name in names
            for n in range(INSTANCES)
        )
        return f'{{"status":"success","data":{{"resultType":"vector","result":[{rows}]}}}}'.encode()

    def log_message(self, *_args: object) -> None:
        """Suppress the access log."""


def serve(port: int, policies: int, namespaces: int) -> None:
    """Run the synthetic Prometheus until the process is killed."""
    SyntheticPrometheus.namespaces = {f"service-{n}": namespace(n, namespaces) for n in range(policies)}
    ThreadingHTTPServer(("127.0.0.1", port), SyntheticPrometheus).serve_forever()


def namespace(n: int, namespaces: int) -> str:
    """Return the namespace of policy `n`, spreading policies evenly over `namespaces`."""
    return f"team-{n % namespaces}"


def scrape(url: str) -> list[float]:
    """Return the controller's tick count, total tick seconds, and publish count."""
    with urllib.request.urlopen(url, timeout=60) as answer:
        values = dict(line.rsplit(" ", 1) for line in answer.read().decode().splitlines())
    ticks, done = "trimtab_tick_duration_seconds", 'trimtab_actions_total{actuator="publish",result="done"}'
    return [float(values[name]) for name in (f"{ticks}_count", f"{ticks}_sum", done)]


def measure(report: Report, size: int, namespaces: int, other_checkout: str = "") -> float:
    """Measure one configuration and return its CPU seconds per policy and tick.

    Checks are skipped if `other_checkout` names another checkout.
    """
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
        policies = folder / "policies"
        policies.mkdir()
        for n in range(size):
            text = POLICY.format(n=n, namespace=namespace(n, namespaces), interval=INTERVAL_SECONDS)
            (policies / f"{n}.yaml").write_text(text)
        port, listen = free_port(), free_port()
        server = [sys.executable, "-m", "bench.many", str(port), str(size), str(namespaces)]
        prometheus = f"http://127.0.0.1:{port}"
        stack.enter_context(
            Process.start(
                "the synthetic Prometheus", server, log=folder / "prometheus.log", ready=http_ready(prometheus)
            )
        )
        redis = stack.enter_context(RedisServer.start(folder / "redis"))
        url = f"http://127.0.0.1:{listen}/metrics"
        flags = [f"--policies={policies}", f"--prometheus-url={prometheus}", f"--redis-url={redis.url}"]
        flags += ["--kubernetes=off", f"--listen=127.0.0.1:{listen}", "--log-format=json"]
        controller = stack.enter_context(
            Process.start(
                "trimtab",
                ["env", f"--chdir={other_checkout or '.'}", sys.executable, "-m", "controller", "run", *flags],
                log=folder / "controller.log",
                ready=http_ready(f"http://127.0.0.1:{listen}/healthz"),
            )
        )
        time.sleep(2.7 * INTERVAL_SECONDS)
        before = after = scrape(url)
        cpu, started = cpu_seconds(controller.pid), time.monotonic()
        for turn in range(1, TICKS + 1):
            time.sleep(max(0.0, started + turn * INTERVAL_SECONDS - time.monotonic()))
            after = scrape(url)
        ticks, seconds, published = (now - was for now, was in zip(after, before, strict=True))
        used, elapsed = cpu_seconds(controller.pid) - cpu, time.monotonic() - started
        peak = memory_mb(controller.pid)["peak"]
        log = [
            json.loads(line) for line in (folder / "controller.log").read_text().splitlines() if line.startswith("{")
        ]
        problems = [line for line in log if line["event"] in ("tick missed", "problem", "bug")]
        for line in problems[:3]:
            print(str(line)[:300], file=sys.stderr)
    report.row(
        daemon=other_checkout or "this", namespaces=namespaces, policies=size, instances=size * INSTANCES, ticks=ticks,
        cpu_s_per_tick=round(used / max(ticks, 1.0), 2), seconds_per_tick=round(seconds / max(ticks, 1.0), 2),
        cpu_percent=round(100 * used / elapsed, 1), peak_mb=round(peak, 1),
    )  # fmt: skip
    if other_checkout:
        return used / max(published, 1.0)
    where = f"{size} policies, {namespaces} namespace{'s' if namespaces > 1 else ''}"
    memory, cpu = LIMITS_BY_SIZE[min(known for known in LIMITS_BY_SIZE if known >= min(size, max(LIMITS_BY_SIZE)))]
    report.check(f"{where}: ticks", ticks, f">= {TICKS - 1}", ticks >= TICKS - 1)
    report.check(f"{where}: publishes a tick", published / max(ticks, 1), f"{size}", published == ticks * size)
    report.check(f"{where}: missed ticks and problems", len(problems), "0", not problems)
    report.check(f"{where}: peak memory, MB", round(peak, 1), f"<= {memory:.0f}", peak <= memory)
    report.check(f"{where}: CPU seconds a tick", round(used / max(ticks, 1.0), 2), f"<= {cpu}", used <= cpu * ticks)
    return used / max(published, 1.0)


def main() -> int:
    report = Report("many")
    sizes = [int(requested_size)] if (requested_size := os.environ.get("BENCH_POLICIES")) else [*LIMITS_BY_SIZE]
    other = measure(report, 1000, 1, other_checkout) if (other_checkout := os.environ.get("BENCH_BESIDE")) else None
    for size in sizes:
        for namespaces in (1, size) if size == min(LIMITS_BY_SIZE) else (1,):
            seconds = measure(report, size, namespaces)
    if other:
        report.check(
            f"CPU of a policy, of that of {other_checkout}",
            seconds / other,
            f"<= {MAX_CPU_RATIO}",
            seconds <= MAX_CPU_RATIO * other,
        )
    return report.finish()


if __name__ == "__main__":
    if len(sys.argv) > 1:
        serve(*map(int, sys.argv[1:]))
    sys.exit(main())
