"""`make bench-replay.speed`: measure the time and memory of `trimtab replay` for ten days of 1 and 50 services.

A local Prometheus holds ten days of four vLLM-like servers, scraped every 30 s and made by repeating four simulated
hours. All 50 policies select these servers, and each is read and replayed separately. A Prometheus with 50 distinct
fleets would have a larger index and read more from disk.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import yaml

from bench.idle import memory_mb
from bench.replay.__main__ import HISTORICAL_REPLICAS, LOAD, MAX_REPLICAS, SCRAPE_SECONDS
from bench.replay.fleet import FixedSchedule, Recorder, backfilled_prometheus, daily_trace, policy_text
from bench.report import Report
from bench.scaling.profiles import PROFILES
from bench.scaling.service import simulate_scaling
from lab.prometheus import PrometheusServer
from lab.throttle import process_tree
from trimtab_controller.model.metric_history import MINUTE

FLEET, HOURS, SECONDS = "cache", 4, 10 * 86400
MAX_SECONDS = {1: 30.0, 50: 300.0}
"""The time limit, by number of services."""
MAX_MEMORY_MB, MAX_QUERY_SECONDS = 300.0, 2.0


def generate_history() -> Iterator[str]:
    """Yield ten days of OpenMetrics lines. Counters reset at each repetition, as after a restart."""
    kind, trace = PROFILES[FLEET], daily_trace(1, HOURS, 1)
    truth = Recorder(
        kind, FixedSchedule([HISTORICAL_REPLICAS]), (int(time.time()) - SECONDS) // MINUTE * MINUTE, SCRAPE_SECONDS
    )
    simulate_scaling(
        trace.scaled_to_mean(LOAD * kind.knee.rps),
        kind,
        truth,
        initial_replicas=HISTORICAL_REPLICAS,
        scrape_seconds=SCRAPE_SECONDS,
    )
    samples = [line.rsplit(" ", 1) for lines in truth.lines.values() for line in lines]
    for later in range(0, SECONDS, 3600 * HOURS):
        yield from (f"{sample} {float(at) + later:.3f}" for sample, at in samples)
    yield "# EOF"


def log_queries(prometheus: PrometheusServer) -> Path:
    """Enable Prometheus's query log, and return its path."""
    path, log = prometheus.folder / "prometheus.yml", prometheus.folder / "queries.log"
    config = yaml.safe_load(path.read_text())
    config["global"]["query_log_file"] = str(log)
    path.write_text(yaml.safe_dump(config))
    with urllib.request.urlopen(f"{prometheus.url}/-/reload", b"", timeout=30):
        return log


def run_replay(prometheus: PrometheusServer, services: int, until: str) -> tuple[bytes, float, float]:
    """Run `trimtab replay`; return its output, its duration in seconds, and its processes' total peak MB."""
    policies, printed = prometheus.folder / f"policies-{services}", prometheus.folder / "printed.json"
    policies.mkdir(exist_ok=True)
    for n in range(services):
        (policies / f"{n}.yaml").write_text(policy_text(FLEET, MAX_REPLICAS).replace("name: llm", f"name: llm-{n}"))
    flags = [f"--policies={policies}", f"--prometheus-url={prometheus.url}", "--kubernetes=off", f"--until={until}"]
    command, started_at, peak_mb = (
        [sys.executable, "-m", "controller", "replay", *flags, "-o", "json"],
        time.monotonic(),
        0.0,
    )
    with printed.open("wb") as file, subprocess.Popen(command, stdout=file) as process:
        while process.poll() is None:
            with suppress(OSError, KeyError):  # a process exited during the read
                peak_mb = max(peak_mb, sum(memory_mb(pid)["peak"] for pid in process_tree(process.pid)))
            time.sleep(0.2)
    return printed.read_bytes(), time.monotonic() - started_at, peak_mb


def main() -> int:
    report, until = Report("replay, speed"), time.strftime("%Y-%m-%dT%H:%M:00Z", time.gmtime())
    with backfilled_prometheus(generate_history()) as prometheus:
        log, first = log_queries(prometheus), run_replay(prometheus, 1, until)[0]
        for services, allowed in MAX_SECONDS.items():
            before = os.times().children_user
            printed, seconds, mb = run_replay(prometheus, services, until)
            played = [one for one in json.loads(printed)["services"] if one["runs"]["policy"]]
            report.row(
                services=len(played), days=min(one["to"] - one["from"] for one in played) / 86400.0,
                seconds=seconds, cpu_seconds=os.times().children_user - before, mb=mb,
            )  # fmt: skip
            report.check(
                f"{services}: seconds", seconds, f"<= {allowed:g}", seconds <= allowed and len(played) == services
            )
            report.check(f"{services}: memory, MB", mb, f"<= {MAX_MEMORY_MB:g}", mb <= MAX_MEMORY_MB)
            if services == 1:
                report.check("the same bytes again", printed == first, "True", printed == first)
        longest = max(json.loads(line)["stats"]["timings"]["execTotalTime"] for line in log.read_text().splitlines())
    report.check("the longest query, seconds", longest, f"<= {MAX_QUERY_SECONDS:g}", longest <= MAX_QUERY_SECONDS)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
