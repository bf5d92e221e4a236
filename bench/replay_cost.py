"""Time `trimtab replay` on a week of ten vLLM services, which it finds and reads in a real Prometheus."""

import argparse
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import accumulate, batched
from math import exp, inf, pi, sin
from pathlib import Path
from typing import NamedTuple

from lab.process import LabError
from lab.prometheus import PrometheusServer
from lab.simulations.arguments import positive
from lab.simulations.report import Report

MAX_TOTAL_SECONDS = 90.0
MAX_FIRST_ROW_SECONDS = 20.0
DAY_SECONDS = 86_400
BLOCK_HOURS = 18
"""A block length that Prometheus uses. promtool parses its whole input for each block, so each gets its own input."""
BEGINS = 27_270 * BLOCK_HOURS * 3600
"""A Unix time in December 2025 at which a block begins."""
SCRAPE_SECONDS = 30
NAMESPACE = "models"
PODS = 4
CAPACITY_RPS = 4.0
"""The load at which a pod's requests begin to wait."""
PEAK_SHARES = (1.1, 0.5)
"""The daily peak as a share of the capacity. The services take turns, so that half of them show their limit."""
INPUT_TOKENS = 800
OUTPUT_TOKENS = 200
BUCKET_FACTORS = (0.5, 1.0, 2.0, 5.0, 20.0, 100.0, inf)
"""A histogram's bounds, as multiples of its mean at low load."""

type Series = tuple[str, str, Sequence[float]]
"""A metric's name, its labels beside those of the pod, and its value at each scrape."""


class Timing(NamedTuple):
    """The seconds from the start of the command until its first row, and until its end."""

    first_row_seconds: float
    total_seconds: float


def _pod_series(service: int, scrapes: int) -> list[Series]:
    """Return the series of one pod under a daily cycle of load. All pods of a service have the same values."""
    rng = random.Random(service)
    peak_share = PEAK_SHARES[service % len(PEAK_SHARES)]
    cycle = (sin(2.0 * pi * scrape * SCRAPE_SECONDS / DAY_SECONDS + service) for scrape in range(scrapes))
    shares = [peak_share * (0.6 + 0.4 * height) * rng.gauss(1.0, 0.05) for height in cycle]
    requests = [round(share * CAPACITY_RPS * SCRAPE_SECONDS) for share in shares]
    tokens = [OUTPUT_TOKENS * count for count in requests]
    slowdowns = [1.0 + 0.5 * share for share in shares]
    with_waits = [slowdown * (20.0 if share > 1.0 else 1.0) for slowdown, share in zip(slowdowns, shares, strict=True)]
    return [
        ("up", "", [1] * scrapes),
        ("kube_pod_container_resource_requests", ',resource="nvidia_com_gpu"', [1] * scrapes),
        ("vllm:num_requests_running", "", [round(20 * share) for share in shares]),
        ("vllm:num_requests_waiting", "", [3 * (share > 1.0) for share in shares]),
        ("vllm:prompt_tokens_total", "", list(accumulate(INPUT_TOKENS * count for count in requests))),
        *_histogram("vllm:time_to_first_token_seconds", requests, 0.1, with_waits),
        *_histogram("vllm:inter_token_latency_seconds", tokens, 0.02, slowdowns),
        *_histogram("vllm:e2e_request_latency_seconds", requests, 4.0, slowdowns),
    ]


def _histogram(name: str, counts: Sequence[int], base_seconds: float, slowdowns: Sequence[float]) -> Iterator[Series]:
    """Yield a histogram of exponentially distributed durations, given each scrape's new events and their slowdown."""
    scrapes = list(zip(counts, slowdowns, strict=True))
    yield f"{name}_count", "", list(accumulate(counts))
    yield f"{name}_sum", "", list(accumulate(round(count * base_seconds * slowdown) for count, slowdown in scrapes))
    for factor in BUCKET_FACTORS:
        bound = "+Inf" if factor == inf else f"{factor * base_seconds:g}"
        within = (round(count * (1.0 - exp(-factor / slowdown))) for count, slowdown in scrapes)
        yield f"{name}_bucket", f',le="{bound}"', list(accumulate(within))


def _backfill(folder: Path, services: int, days: int) -> None:
    """Write the services' history into the storage of a Prometheus that has not started yet."""
    if shutil.which("promtool") is None:
        raise LabError("promtool is not installed; run `make tools`")
    scrapes = days * DAY_SECONDS // SCRAPE_SECONDS
    series = [(service, *each) for service in range(services) for each in _pod_series(service, scrapes)]
    text = folder / "block.txt"
    for block in batched(range(scrapes), BLOCK_HOURS * 3600 // SCRAPE_SECONDS, strict=False):
        with text.open("w", encoding="utf-8") as file:
            for service, name, labels, values in series:
                samples = [f" {values[scrape]} {BEGINS + scrape * SCRAPE_SECONDS}\n" for scrape in block]
                for pod in range(PODS):
                    target = f'namespace="{NAMESPACE}",job="llm-{service}",service="llm-{service}"'
                    prefix = (
                        f'{name}{{{target},pod="llm-{service}-{pod}",instance="10.0.{service}.{pod}:8000"{labels}}}'
                    )
                    file.write(prefix + prefix.join(samples))
            file.write("# EOF\n")
        command = ["promtool", "tsdb", "create-blocks-from", f"--max-block-duration={BLOCK_HOURS}h", "openmetrics"]
        subprocess.run([*command, text, folder / "data"], check=True, capture_output=True)
    text.unlink()


def _time_replay(url: str, folder: Path, services: int, days: int) -> Timing:
    """Run the command, and echo its output. Raise `LabError` unless it has simulated every service."""
    since, until = (datetime.fromtimestamp(BEGINS + day * DAY_SECONDS, UTC).isoformat() for day in (0, days))
    program = str(Path(sys.executable).with_name("trimtab"))
    command = [program, "replay", f"--prometheus-url={url}", "--kubernetes=off", f"--since={since}", f"--until={until}"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("TRIMTAB_")}
    row_seconds = []
    started = time.monotonic()
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():
            print(line, end="")
            if line.startswith(f"{NAMESPACE}/") and "limit" in line:
                row_seconds.append(time.monotonic() - started)
    if process.returncode or len(row_seconds) != services:
        raise LabError(f"replay simulated {len(row_seconds)} of {services} services; exit code {process.returncode}")
    return Timing(row_seconds[0], time.monotonic() - started)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench replay-cost", description=__doc__)
    parser.add_argument("--services", type=positive(int), default=10, help="default: 10")
    parser.add_argument("--days", type=positive(int), default=7, help="default: 7")
    parser.add_argument("--history", type=Path, metavar="FOLDER", help="keep the history here, and reuse it next time")
    options = parser.parse_args(argv)
    report = Report(f"{options.days} days of {options.services} services with {PODS} pods each")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as temporary:
        folder = (options.history or Path(temporary)).absolute() / f"{options.services}x{options.days}"
        if not folder.exists():
            unfinished = folder.with_suffix(".partial")
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir(parents=True)
            _backfill(unfinished, options.services, options.days)
            unfinished.rename(folder)
        no_compaction = [f"--storage.tsdb.max-block-duration={BLOCK_HOURS}h"]
        with PrometheusServer.start(folder, retention="100y", flags=no_compaction) as prometheus:
            timing = _time_replay(prometheus.url, Path(temporary), options.services, options.days)
    for name, seconds, limit in (
        ("seconds until the first row", timing.first_row_seconds, MAX_FIRST_ROW_SECONDS),
        ("seconds in all", timing.total_seconds, MAX_TOTAL_SECONDS),
    ):
        report.check_timing(name, seconds, f"at most {limit:g}", seconds <= limit)
    return report.finish()
