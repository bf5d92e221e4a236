"""`make bench-gateway`: compare plain Envoy, Trimtab's gateway and its client when one server becomes 4x slower.

Also measures the picker's added latency, peak throughput and CPU time per request, and checks for leaks after client
disconnects. Settings: BENCH_SEEDS (3) pooled runs, BENCH_ENVOYS (1) parallel Envoys, and BENCH_ABORTS (100000) requests
in the disconnect test.
"""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from bench.fleet.__main__ import latency_cells, unequal_scenario
from bench.fleet.harness import AFTER, BEFORE, NAMESPACE, run_scenario
from bench.gateway.proxies import check_no_leaked_counts, plain_envoys, trimtab_gateways
from bench.idle import cpu_seconds
from bench.report import Report
from lab.connections import Client
from lab.fleet import Fleet, ServerSpec, free_network
from lab.gateway import Gateway, hang_up_at_random
from lab.load import TRIMTAB
from lab.ports import free_port
from lab.redis import RedisServer

SEEDS = range(1, 1 + int(os.environ.get("BENCH_SEEDS", "3")))
ENVOYS = int(os.environ.get("BENCH_ENVOYS", "1"))
ABORTS = int(os.environ.get("BENCH_ABORTS", "100000"))
RATE_SECONDS = 10.0
TIME_SCALE = 3
"""Service time is multiplied and request rate divided by this, so that one machine can run all fleets."""
ENVOY_DEFAULT, ENVOY_FULL_SCAN, GATEWAY = (
    "Envoy, least-request",
    "Envoy, least-request, full scan",
    "Envoy, Trimtab's gateway",
)
SERVICE = "gateway"
SIDES = {
    ENVOY_DEFAULT: plain_envoys(ENVOYS),
    ENVOY_FULL_SCAN: plain_envoys(ENVOYS, selection_method="FULL_SCAN"),
    GATEWAY: trimtab_gateways(ENVOYS, SERVICE),
}
TARGETS = {ENVOY_DEFAULT: 0.8, ENVOY_FULL_SCAN: 0.95, TRIMTAB: 1.1}


def compare_load_balancing(report: Report, folder: Path) -> None:
    """Compare latencies before and after the slowdown."""
    scenario = unequal_scenario()
    specs = tuple(replace(spec, service_seconds=spec.service_seconds * TIME_SCALE) for spec in scenario.server_specs)
    scenario = replace(scenario, server_specs=specs, rate=scenario.rate / TIME_SCALE)
    ranked = {GATEWAY: SERVICE, TRIMTAB: "client"}
    runs = [
        run_scenario(scenario, seed, folder / str(seed), sides=(*SIDES, TRIMTAB), ranked=ranked, proxies=SIDES)
        for seed in SEEDS
    ]
    for when in (BEFORE, AFTER):
        p95 = {}
        for side in (*SIDES, TRIMTAB):
            cells = latency_cells(
                [[row for row in rows if row.get("side") == side and row["phase"] == when] for rows in runs]
            )
            report.row(when=when, side=side if side != TRIMTAB else "Trimtab's client", **cells)
            p95[side] = float(cells["p95_s"] or "inf")
        for baseline, target in TARGETS.items():
            ratio = round(p95[GATEWAY] / p95[baseline], 3)
            report.check(f"{when}: p95 / that of {baseline}", ratio, f"<= {target}", ratio <= target)


async def measure_sequential_latency(urls: dict[str, str], count: int) -> dict[str, list[float]]:
    """Send requests sequentially, alternating between the URLs, and return each URL's sorted latencies."""
    client, latencies = Client("/v1/completions"), {name: [] for name in urls}
    for _ in range(count):
        for name, url in urls.items():
            started_at = time.perf_counter()
            await client.post(url, b'{"work": 0}')
            latencies[name].append(time.perf_counter() - started_at)
    client.close()
    return {name: sorted(seconds) for name, seconds in latencies.items()}


async def measure_throughput(urls: Sequence[str], clients: int = 32, seconds: float = RATE_SECONDS) -> float:
    """Return the throughput in requests/s of closed-loop clients spread over the URLs."""
    client, completed, until = Client("/v1/completions"), 0, time.perf_counter() + seconds

    async def call(url: str) -> None:
        nonlocal completed
        while time.perf_counter() < until:
            await client.post(url, b'{"work": 0}')
            completed += 1

    await asyncio.gather(*(call(urls[number % len(urls)]) for number in range(clients)))
    client.close()
    return completed / seconds


def measure_overhead(report: Report, folder: Path) -> None:
    """Measure the picker's latency and CPU overhead, and check that in-flight counts do not leak."""
    port = free_port()
    with ExitStack() as stack:
        redis = stack.enter_context(RedisServer.start(folder / "redis"))
        fleet = stack.enter_context(Fleet(folder, f"{free_network(port, fleets=1)}.0", port, [ServerSpec(slots=64)]))
        endpoints = [fleet.start(f"server-{n}").endpoint for n in range(4)]
        fronts = {"Envoy alone": plain_envoys(1), "two gateways": trimtab_gateways(2, SERVICE)}
        urls = {name: stack.enter_context(f(endpoints, redis.url, folder / name)) for name, f in fronts.items()}
        gateway = Gateway(folder / "one", f"{NAMESPACE}/{SERVICE}", redis.url, fallback=endpoints)
        urls["with the picker"] = [stack.enter_context(gateway).url]
        first = {name: each[0] for name, each in urls.items()}
        latencies = asyncio.run(measure_sequential_latency({"direct": endpoints[0], **first}, 2000))
        for name, seconds in latencies.items():
            p50, p99 = (1000 * seconds[int(share * len(seconds))] for share in (0.5, 0.99))
            before = [cpu_seconds(process.pid) for process in (gateway.picker, gateway.envoy)]
            peak_rps = asyncio.run(measure_throughput(urls[name])) if name in urls else None
            after = [cpu_seconds(process.pid) for process in (gateway.picker, gateway.envoy)]
            cells = {}
            if name == "with the picker" and peak_rps:
                picker, envoy = (1000 * (b - a) / (peak_rps * RATE_SECONDS) for a, b in zip(before, after, strict=True))
                cells = {"picker_cpu_ms": picker, "envoy_cpu_ms": envoy}
                report.check("CPU time of the picker a request, ms", round(picker, 3), "<= 0.12", picker <= 0.12)
            report.row(side=name, p50_ms=p50, p99_ms=p99, most_per_s=peak_rps, **cells)
        envoy_only, with_picker = latencies["Envoy alone"], latencies["with the picker"]
        for share, target in ((0.5, 1.5), (0.99, 5.0)):
            added_ms = 1000 * (with_picker[int(share * len(with_picker))] - envoy_only[int(share * len(envoy_only))])
            report.check(
                f"the picker adds at p{share * 100:.0f}, ms", round(added_ms, 2), f"<= {target}", added_ms <= target
            )
        asyncio.run(hang_up_at_random(first["with the picker"], ABORTS))
        check_no_leaked_counts(report, redis, f"{NAMESPACE}/{SERVICE}", f"{ABORTS} requests with clients that hang up")


def main() -> int:
    """Run the overhead and load-balancing benchmarks, and return the exit code."""
    report = Report("gateway")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder:
        measure_overhead(report, Path(folder) / "price")
        compare_load_balancing(report, Path(folder))
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
