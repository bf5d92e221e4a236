"""Find the best fixed limit, and then play all contenders at once."""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from bench.real_models.backlog.scene import CONTENDERS, SCRAPE_INTERVAL, SERVERS, build_policies
from bench.real_models.backlog.worker import BacklogRun, Worker
from bench.real_models.ranking.control_plane import NAMESPACE, ControlPlane, start_with_policies
from lab.process import LabError
from lab.redis import RedisServer
from trimtab import RequestQueue
from trimtab_common.policy.schema import Concurrency

SWEEP_LIMITS = tuple(SERVERS * per_server for per_server in (1, 4, 6, 7, 8, 9, 10, 11, 12, 16, 24, 40))
SWEEP_SECONDS = 24
SWEEP_WARM_UP_SECONDS = 4
FULL_THROUGHPUT_SHARE = 0.97
"""This share of the highest throughput counts as full. Higher lets noise choose a limit that only adds latency."""


def sweep_fixed_limits(fleets: Sequence[list[str]], seed: int) -> list[BacklogRun]:
    """Measure each fixed limit without a controller, as many at once as there are fleets."""
    runs = []
    with TemporaryDirectory(prefix="trimtab-backlog-") as folder, RedisServer.start(Path(folder)) as redis:
        for first in range(0, len(SWEEP_LIMITS), len(fleets)):
            pairs = zip(SWEEP_LIMITS[first:], fleets, strict=False)
            workers = [Worker(BacklogRun(f"fixed-{limit}", seed, SWEEP_SECONDS), urls, limit) for limit, urls in pairs]
            runs += asyncio.run(_play(workers, redis.url))
    return runs


def choose_best_limit(sweep: Sequence[BacklogRun]) -> int:
    """Return the lowest limit that gives the full throughput without failures."""
    throughputs = {
        run.limits[0]: run.throughput_rps(SWEEP_WARM_UP_SECONDS) for run in sweep if not run.count_failures()
    }
    if not throughputs:
        raise LabError("requests failed at every fixed limit; --output records the causes")
    full_rps = FULL_THROUGHPUT_SHARE * max(throughputs.values())
    return min(limit for limit, rps in throughputs.items() if rps >= full_rps)


def measure_contenders(fleets: Sequence[list[str]], best_limit: int, seed: int, seconds: int) -> list[BacklogRun]:
    """Play the same jobs under each contender's policy, on fleets that the seed assigns."""
    assigned = dict(zip(CONTENDERS, Random(seed).sample(fleets, len(fleets)), strict=True))
    policies = build_policies(best_limit)

    def has_first_limit(plane: ControlPlane, contender: str) -> bool:
        expected = SERVERS * Concurrency(**policies[contender]["spec"]["concurrency"]).perInstance
        with RequestQueue(f"{NAMESPACE}/{contender}", plane.redis_url) as queue:
            return queue.inspect().limit == expected

    with start_with_policies(assigned, policies, SCRAPE_INTERVAL, has_first_limit) as plane:
        workers = [Worker(BacklogRun(contender, seed, seconds), urls) for contender, urls in assigned.items()]
        return asyncio.run(_play(workers, plane.redis_url))


async def _play(workers: Iterable[Worker], redis_url: str) -> list[BacklogRun]:
    logging.getLogger("trimtab.queue").addFilter(_is_relevant)
    return await asyncio.gather(*(worker.play(redis_url) for worker in workers))


def _is_relevant(record: logging.LogRecord) -> bool:
    """Return false for each worker's warning that the temporary Redis has no persistence."""
    return "appendonly" not in record.getMessage()
