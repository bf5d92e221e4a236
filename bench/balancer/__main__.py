"""`make bench-balancer`: benchmark the client-side balancer. Redis is not needed, as a pick never waits for it."""

from __future__ import annotations

import asyncio
import gc
import random
import sys
import time
from multiprocessing import Pool
from statistics import mean, quantiles

from bench.balancer.leaks import run_tasks, run_threads_and_forks
from bench.balancer.simulation import ALIKE, SPEEDS, Fleet, LocalCounts, SharedCounts, SlowHeartbeat, simulate
from bench.report import Report
from trimtab.balancer import AsyncBalancer, Balancer
from trimtab.balancer.selector import Selector

TARGETS_MICROSECONDS = {20: 8.0, 1000: 15.0}
SEEDS = range(3)
CLIENTS = (1, 20, 200, 2000)
REQUEST_SECONDS = (0.005, 0.1, 1.0, 10.0, 300.0)
REQUESTS = 20_000
MANY_SEEDS = range(6)
"""Seeds for the comparisons whose differences are only a few percent."""


def endpoint_urls(count: int) -> list[str]:
    """Return the URLs of `count` fake endpoints."""
    return [f"http://10.0.{i // 250}.{i % 250}:8000" for i in range(count)]


def unequal_weights(count: int) -> list[tuple[str, float]]:
    """Return `count` endpoints with unequal weights that sum to 1."""
    raw = [1.0 + i % 7 for i in range(count)]
    return [(name, weight / sum(raw)) for name, weight in zip(endpoint_urls(count), raw, strict=True)]


def pick_microseconds(count: int, *, held: int, picks: int = 50_000) -> list[float]:
    """Time each pick, including the timer's overhead, with `held` requests in flight.

    The recorded latencies are lognormal around 0.4 s.
    """
    rng = random.Random(1)
    balancer = Balancer("bench/bench", fallback=endpoint_urls(count))
    balancer._selector.install(unequal_weights(count))  # noqa: SLF001 - weights without a Redis
    open_tickets = [balancer.pick() for _ in range(held)]
    for name in endpoint_urls(count):
        balancer.record(name, rng.lognormvariate(-1.0, 0.7))
    seconds = [rng.lognormvariate(-1.0, 0.7) for _ in range(1000)]
    clock, durations_us = time.perf_counter_ns, []
    for i in range(picks):
        start = clock()
        ticket = balancer.pick()
        durations_us.append((clock() - start) / 1000)
        open_tickets.append(ticket)
        at = int(rng.random() * len(open_tickets))
        open_tickets[at], open_tickets[-1] = open_tickets[-1], open_tickets[at]
        open_tickets.pop().release(seconds=seconds[i % 1000])
    return durations_us


def measure_pick_latency(report: Report) -> None:
    """Report the latency of `pick()` for small and large fleets, idle and under load."""
    for count, target in TARGETS_MICROSECONDS.items():
        for load, held in (("idle", 0), ("4 in flight each", 4 * count)):
            gc.collect()
            cuts = quantiles(pick_microseconds(count, held=held), n=100)
            report.row(what=f"pick(), {count} endpoints, {load}", p50_us=cuts[49], p99_us=cuts[98])
            report.check(
                f"pick() median, {count} endpoints, {load}, us", cuts[49], f"<= {target:g}", cuts[49] <= target
            )


def measure_traffic_shares(report: Report, picks: int = 200_000) -> None:
    """Check that each endpoint's share of picks matches its weight when nothing is in flight."""
    for count in (5, 20):
        selector = Selector(random=random.Random(1).random)
        weights = dict(unequal_weights(count))
        selector.install(weights.items())
        pick_counts = dict.fromkeys(weights, 0)
        for _ in range(picks):
            ticket = selector.take()
            pick_counts[ticket.endpoint] += 1
            ticket.release(seconds=0.1)
        error = max(abs(pick_counts[name] / picks - weight) for name, weight in weights.items())
        relative = max(abs(pick_counts[name] / picks / weight - 1.0) for name, weight in weights.items())
        report.row(what=f"shares, {count} endpoints, nothing waits", error=error, relative_error=relative)
        report.check(f"largest distance of a share from its weight, {count} endpoints", error, "<= 0.02", error <= 0.02)


def measure_leaks(report: Report, picks: int = 1_000_000) -> None:
    """Check that no in-flight counts leak from threads, forked children or asyncio tasks."""
    started = time.monotonic()
    here, children = run_threads_and_forks(Balancer("bench/bench", fallback=endpoint_urls(20)), picks * 3 // 5)
    in_tasks = asyncio.run(run_tasks(AsyncBalancer("bench/bench", fallback=endpoint_urls(20)), picks * 2 // 5))
    report.row(what=f"leak test, {picks:,} picks", seconds=time.monotonic() - started)
    for what, value in (("threads", here), ("forked children", children), ("tasks", in_tasks)):
        report.check(f"still counted after {picks:,} picks, {what}", value, "= 0", value == 0)


def measure_shared_counts(report: Report) -> None:
    """Compare simulated latency and failures with and without shared in-flight counts."""
    p99: dict[tuple[str, int, bool], float] = {}
    for fleet, speeds, slowdowns in (("unequal", SPEEDS, True), ("alike", ALIKE, False)):
        for clients in (1, 20, 200):
            for chooser in (LocalCounts, SharedCounts, SlowHeartbeat):
                which = Fleet(clients, speeds=speeds, slowdowns=slowdowns)
                runs = [simulate(which, chooser, seed) for seed in SEEDS]
                if chooser is not SlowHeartbeat:
                    p99[fleet, clients, chooser is SharedCounts] = mean(run["p99"] for run in runs)
                report.row(
                    what=f"simulated, {fleet}, {clients} clients, {chooser.name}",
                    p99_s=mean(run["p99"] for run in runs),
                    mean_s=mean(run["mean"] for run in runs),
                )
    for chooser in (LocalCounts, SharedCounts):
        failed = mean(simulate(Fleet(200, 0.5, failing=0), chooser, seed)["failed_ratio"] for seed in SEEDS)
        report.row(what=f"simulated, one fails fast, 200 clients, {chooser.name}", failed_ratio=failed)
        if chooser is SharedCounts:
            report.check("share of an endpoint that fails fast (weight 0.14)", failed, "<= 0.02", failed <= 0.02)
    gain = p99["unequal", 200, True] / p99["unequal", 200, False]
    report.check("p99 with shared counts / without, unequal, 200 clients", gain, "<= 0.7", gain <= 0.7)
    flat = p99["unequal", 200, True] / p99["unequal", 1, True]
    report.check("p99 with 200 clients / with 1, shared", flat, "<= 1.5", flat <= 1.5)
    cost = max(p99["alike", n, True] / p99["alike", n, False] for n in (1, 20, 200))
    report.check("p99 with shared counts / without, alike, worst", cost, "<= 1.15", cost <= 1.15)


def measure_stale_counts(report: Report) -> None:
    """Check that stale shared counts do not raise latency, for 1 to 2,000 clients and requests of 5 ms to 5 min."""
    cells = [(clients, request_seconds) for request_seconds in REQUEST_SECONDS for clients in CLIENTS]
    jobs = [
        (Fleet(clients, slowdowns=False, request_seconds=request_seconds, requests=REQUESTS), chooser, seed)
        for clients, request_seconds in cells
        for chooser in (LocalCounts, SharedCounts)
        for seed in MANY_SEEDS
    ]
    with Pool() as pool:
        runs = pool.starmap(simulate, jobs, chunksize=1)
    for index, (clients, request_seconds) in enumerate(cells):
        count = len(MANY_SEEDS)
        first = 2 * count * index
        alone, shared = runs[first : first + count], runs[first + count : first + 2 * count]
        ratios = {cut: mean(run[cut] for run in shared) / mean(run[cut] for run in alone) for cut in ("p50", "p99")}
        label = f"{clients} clients, requests of {request_seconds:g} s"
        report.row(what=f"simulated, shared / alone, {label}", p50_ratio=ratios["p50"], p99_ratio=ratios["p99"])
        for cut, ratio in ratios.items():
            report.check(f"{cut} with shared counts / without, {label}", round(ratio, 3), "<= 1.02", ratio <= 1.02)


def main() -> int:
    report = Report("balancer")
    for benchmark in (
        measure_pick_latency,
        measure_traffic_shares,
        measure_leaks,
        measure_shared_counts,
        measure_stale_counts,
    ):
        benchmark(report)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
