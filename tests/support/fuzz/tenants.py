"""Check tenant isolation: two well-behaved teams share a controller with one that misbehaves at random.

The real control loop ticks back to back in this process, with a real Redis and the fake Prometheus and Kubernetes of
this package. The hostile team corrupts its servers' responses, series, pods, annotations, Redis keys and policy files.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, cast
from unittest import mock

from redis import Redis
from support.fuzz.cluster import HOSTILE_NAMESPACE, FakeKubeApi
from support.fuzz.cluster import SHARED as NAMESPACE
from support.fuzz.mutation import TEXTS
from support.fuzz.policies import BENIGN_POLICIES, build_benign_policies, build_hostile_policy, serialize_policy
from support.fuzz.prometheus import SHARED, FakePrometheus, patch_prometheus
from support.fuzz.run import INTERVAL_SECONDS, START, InvariantError, discard_logs

from trimtab.contract import Keys
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.settings import Settings
from trimtab_controller.app import App, build

FILES = 3
"""The number of the hostile team's policy files."""
TICKS_PER_REWRITE = 20
"""The mean number of ticks between rewrites of each hostile policy file."""


def run_ticks(folder: Path, redis: Redis, redis_url: str, *, ticks: int, seed: int = 1) -> None:
    """Run the given number of ticks, checking isolation after each.

    Raises:
        InvariantError: a well-behaved team missed a tick, or its outputs changed.
    """
    teams = {
        key: number
        for number, key in enumerate(
            [*BENIGN_POLICIES, *(f"{n}/odd{i}" for n in (NAMESPACE, HOSTILE_NAMESPACE) for i in range(FILES))]
        )
    }
    hostile_keys = frozenset(teams) - set(BENIGN_POLICIES)
    rng = Random(seed)
    cluster = FakeKubeApi(Random(f"{seed} kubernetes"), teams, hostile_keys)
    for number, policy in enumerate(build_benign_policies()):
        (folder / f"honest{number}.yaml").write_text(json.dumps(policy))
    with build_controller(folder, redis_url, cluster, FakePrometheus(seed, teams, hostile_keys)) as app:
        first: Any = None
        for tick in range(1, ticks + 1):
            _inject_corruption(rng, folder, redis, sorted(hostile_keys))
            cluster.begin_tick()
            app.loop.now = lambda at=START + tick * INTERVAL_SECONDS: at  # type: ignore[misc]
            app._ticked_at.clear()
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
