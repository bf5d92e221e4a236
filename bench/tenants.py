"""Check tenant isolation: two well-behaved teams share a controller with one that misbehaves at random.

The real control loop ticks back to back in this process, with a real Redis and the fake Prometheus and Kubernetes of
`bench/fuzz`. The hostile team corrupts its servers' responses, series, pods, annotations, Redis keys and policy files.
"""

from __future__ import annotations

import gc
import json
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, cast
from unittest import mock

from redis import Redis

from bench.fuzz.cluster import HOSTILE_NAMESPACE, FakeKubeApi
from bench.fuzz.cluster import SHARED as NAMESPACE
from bench.fuzz.mutation import TEXTS
from bench.fuzz.policies import BENIGN_POLICIES, build_benign_policies, build_hostile_policy, serialize_policy
from bench.fuzz.prometheus import SHARED, FakePrometheus, patch_prometheus
from bench.fuzz.run import INTERVAL_SECONDS, START, InvariantError, discard_logs
from bench.report import Report
from lab.redis import RedisServer
from trimtab.contract import Keys
from trimtab_controller.app import App, build
from trimtab_controller.clients.kube import KubeApi
from trimtab_controller.settings import Settings

TICKS = int(os.environ.get("BENCH_TICKS", "10000"))
SEED = int(os.environ.get("BENCH_SEED", "1"))
FILES = 3
"""The number of the hostile team's policy files."""
TICKS_PER_REWRITE = 20
"""The mean number of ticks between rewrites of each hostile policy file."""
SETTLED_SHARE = 0.1
"""The fraction of ticks after which the memory baseline is taken, once the caches have filled."""
MAX_MEMORY_GROWTH = 0.05


@dataclass(frozen=True)
class Outcome:
    """The number of ticks, and the process's memory after warm-up and at the end."""

    ticks: int
    settled_bytes: int
    bytes: int

    @property
    def growth(self) -> float:
        """The relative growth of memory since the warm-up."""
        return self.bytes / self.settled_bytes - 1.0


def run_ticks(folder: Path, redis: Redis, redis_url: str, *, ticks: int, seed: int = SEED) -> Outcome:
    """Run the given number of ticks, checking isolation after each.

    Raises:
        Broken: a well-behaved team missed a tick or its outputs changed; the message names the seed and the tick.
    """
    teams = {
        key: number
        for number, key in enumerate(
            [*BENIGN_POLICIES, *(f"{n}/odd{i}" for n in (NAMESPACE, HOSTILE_NAMESPACE) for i in range(FILES))]
        )
    }
    hostile_keys, rng, settled = frozenset(teams) - set(BENIGN_POLICIES), Random(seed), 0
    cluster = FakeKubeApi(Random(f"{seed} kubernetes"), teams, hostile_keys)
    for number, policy in enumerate(build_benign_policies()):
        (folder / f"honest{number}.yaml").write_text(json.dumps(policy))
    with build_controller(folder, redis_url, cluster, FakePrometheus(seed, teams, hostile_keys)) as app:
        first: Any = None
        for tick in range(1, ticks + 1):
            _inject_corruption(rng, folder, redis, sorted(hostile_keys))
            cluster.begin_tick()
            app.loop.now = lambda at=START + tick * INTERVAL_SECONDS: at  # type: ignore[misc]
            app._ticked_at.clear()  # noqa: SLF001 - make every policy due, as ticks run back to back
            app.tick()
            app.turn()
            published = [_read_published(redis, key) for key in BENIGN_POLICIES]
            first = published if tick == 3 else first  # bounds and limits have settled by then
            if [seq for seq, _ in published] != [tick] * len(BENIGN_POLICIES):
                raise InvariantError(f"seed {seed}, tick {tick}: a tick was missed: {published}")
            moved = tick > 3 and [rest for _, rest in published] != [rest for _, rest in first]
            if moved or (tick > 3 and any(key in BENIGN_POLICIES for key, *_ in cluster.writes)):
                raise InvariantError(
                    f"seed {seed}, tick {tick}: {published} instead of {first}; written: {cluster.writes}"
                )
            if tick == max(1, int(SETTLED_SHARE * ticks)):
                settled = _resident_bytes()
            if tick % 500 == 0:
                print(f"{tick} ticks, {_resident_bytes() >> 20} MiB", flush=True)
        return Outcome(ticks, settled, _resident_bytes())


@contextmanager
def build_controller(folder: Path, redis_url: str, cluster: FakeKubeApi, prometheus: FakePrometheus) -> Iterator[App]:
    """Build the real controller in this process, with a fake Prometheus and Kubernetes API."""
    settings = Settings(
        policies=str(folder),
        prometheus_url=SHARED,
        redis_url=redis_url,
        redis_timeout_seconds=30.0,
        lease_namespace=NAMESPACE,
    )  # type: ignore[arg-type]
    with (
        discard_logs(),
        patch_prometheus(prometheus),
        mock.patch.object(KubeApi, "connect", return_value=cast("KubeApi", cluster)),
        build(settings, dry_run=False) as app,
    ):
        yield app


def _inject_corruption(rng: Random, folder: Path, redis: Redis, keys: list[str]) -> None:
    """Rewrite some of the hostile team's policy files, and corrupt one of its Redis keys."""
    for number in range(FILES):
        if rng.random() < 1 / TICKS_PER_REWRITE:
            part = folder / "part"
            part.write_bytes(serialize_policy(rng, build_hostile_policy(rng, number)))
            part.replace(folder / f"a{number}.yaml")
    names = Keys(rng.choice(keys))
    queue = names.queue(names.policy.partition("/")[2])
    key = rng.choice(
        (names.ranking, names.limit, names.fence, names.weights, queue.counters, queue.waiting, queue.leases)
    )
    word = rng.choice((*TEXTS, "[" * 100_000)).encode(errors="replace")
    redis.delete(key)
    match rng.randrange(4):
        case 0:
            redis.set(key, word)
        case 1:
            redis.hset(
                key,
                mapping=dict.fromkeys(("epoch", "seq", "limit_reason", "hpa", "totals", "since", "service:1"), word),
            )
        case 2:
            redis.zadd(key, {word: rng.choice((0.0, -1e308, float("inf")))})
        case _:
            redis.hset(key, mapping={"epoch": 1 << 52, "seq": 1 << 52})


def _read_published(redis: Redis, key: str) -> tuple[int, Any]:
    """Return a policy's sequence number, with its published limit and ranking."""
    names = Keys(key)
    seq, ranking, limit = cast("Any", redis.hget(names.fence, "seq")), redis.get(names.ranking), redis.get(names.limit)
    rows = json.loads(cast("Any", ranking) or '{"endpoints": []}')["endpoints"]
    return int(seq or 0), (limit, [(row["endpoint"], row["weight"], row["state"]) for row in rows])


def _resident_bytes() -> int:
    """Return this process's resident set size in bytes, after garbage collection."""
    gc.collect()
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def main() -> int:
    start, report = time.monotonic(), Report("tenants")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        redis = stack.enter_context(RedisServer.start(folder / "redis"))
        (folder / "policies").mkdir()
        outcome = run_ticks(folder / "policies", stack.enter_context(redis.client()), redis.url, ticks=TICKS)
    report.row(
        ticks=outcome.ticks,
        seconds=time.monotonic() - start,
        settled_mb=outcome.settled_bytes / 1e6,
        mb=outcome.bytes / 1e6,
    )
    report.check("ticks in which a well-behaved team was skipped or its outputs changed", 0, "0", ok=True)
    report.check("growth of memory", outcome.growth, f"< {MAX_MEMORY_GROWTH}", ok=outcome.growth < MAX_MEMORY_GROWTH)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
