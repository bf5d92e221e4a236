"""Random scenes: a fleet, its jobs, and the policy that a user wrote for it."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import Any, NamedTuple

from trimtab_common.policy.schema import LoadPolicy

KINDS = ("queue", "batch", "share", "thrash")
SLO_FACTORS = {"unset": None, "loose": 3.0, "tight": 0.8, "unattainable": 0.5}
"""The target, relative to the p95 at the configured limit. An unattainable one is relative to an idle server's."""
BATCH_SLOWDOWN = 0.15
"""What each further request in a batch adds to its duration."""
THRASHING_EXPONENT = 1.3
LONG_JOB_FACTOR = 6.0
MIN_SECONDS = 600.0
"""Long enough for the limit to reach its bounds."""
MIN_JOBS = 1000


class Job(NamedTuple):
    """When a job is enqueued, and how long it takes on an idle server."""

    at: float
    work_seconds: float


@dataclass(frozen=True, slots=True)
class LimitScene:
    """One service behind the request queue.

    Args:
        kind: beyond `slots` requests, a server queues them, shares its time, or also loses throughput (`thrash`).
            One that batches also queues, and slows a little with each request in the batch.
        load: the arrivals, as a share of the throughput at the configured limit. Above 1, a backlog builds up.
        long_share: the share of the jobs that take `LONG_JOB_FACTOR` times as long.
        slowdown: how many times slower all servers are during the third tenth of the arrivals.
        sets_min: whether `concurrency.min` is the configured limit.
    """

    seed: int = 0
    kind: str = "queue"
    servers: int = 3
    slots: int = 5
    per_instance: int = 5
    work_seconds: float = 4.0
    long_share: float = 0.0
    load: float = 0.85
    slowdown: float = 1.0
    slo: str = "unset"
    is_adaptive: bool = False
    sets_min: bool = False

    @property
    def configured_limit(self) -> int:
        """`perInstance` times the servers."""
        return self.per_instance * self.servers

    @property
    def rps(self) -> float:
        """The arrival rate."""
        return self.load * self.servers * self._throughput / self.work_seconds

    @property
    def seconds(self) -> float:
        """How long jobs arrive."""
        return max(MIN_SECONDS, MIN_JOBS / self.rps)

    @property
    def _throughput(self) -> float:
        running = self.count_running(self.per_instance)
        return running * self.speed(running)

    def count_running(self, in_flight: int) -> int:
        """Return how many of a server's requests make progress."""
        return min(in_flight, self.slots) if self.kind in {"queue", "batch"} else in_flight

    def speed(self, running: int) -> float:
        """Return the speed of each running request, relative to one on an idle server."""
        if self.kind == "batch":
            return 1.0 / (1.0 + BATCH_SLOWDOWN * (running - 1))
        share = min(self.slots / running, 1.0)
        return float(share**THRASHING_EXPONENT) if self.kind == "thrash" else share

    def draw_jobs(self) -> list[Job]:
        """Return the scene's Poisson arrivals, which are the same on each call."""
        rng = Random(f"jobs {self.seed}")
        usual_seconds = self.work_seconds / (1.0 + self.long_share * (LONG_JOB_FACTOR - 1.0))
        rps = self.rps
        jobs = []
        at = 0.0
        for _ in range(round(rps * self.seconds)):
            at += rng.expovariate(rps)
            factor = LONG_JOB_FACTOR if rng.random() < self.long_share else 1.0
            jobs.append(Job(at, usual_seconds * factor * rng.uniform(0.5, 1.5)))
        return jobs

    def write_policy(self, jobs: list[Job]) -> LoadPolicy:
        """Return the user's policy, with the default timers."""
        spec: dict[str, Any] = {
            "instances": {"selector": {"app": "model"}},
            "signals": {"preset": "fastapi"},
            "concurrency": {"perInstance": self.per_instance, "adaptive": self.is_adaptive},
        }
        if self.sets_min:
            spec["concurrency"]["min"] = self.configured_limit
        if factor := SLO_FACTORS[self.slo]:
            p95_seconds = sorted(job.work_seconds for job in jobs)[int(0.95 * len(jobs))]
            if self.slo != "unattainable":
                running = self.count_running(self.per_instance)
                wait_seconds = (self.per_instance - running) * self.work_seconds / self._throughput
                p95_seconds = wait_seconds + p95_seconds / self.speed(running)
            spec["slo"] = {"latency": f"{factor * p95_seconds:.3f}s"}
        metadata = {"name": "model", "namespace": "models"}
        document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
        return LoadPolicy.model_validate(document)


def draw_scene(seed: int) -> LimitScene:
    """Return a seed's scene. Its `perInstance` may be too low, right or too high."""
    rng = Random(seed)
    slots = rng.choice((1, 2, 4, 8))
    return LimitScene(
        seed=seed,
        kind=rng.choice(KINDS),
        servers=rng.choice((2, 3, 4, 6)),
        slots=slots,
        per_instance=rng.choice((5, max(slots // 2, 1), slots, 2 * slots, 4 * slots)),
        work_seconds=rng.choice((0.3, 1.0, 4.0, 10.0)),
        long_share=rng.choice((0.0, 0.0, 0.1)),
        load=rng.choice((0.3, 0.6, 0.85, 1.5)),
        slowdown=rng.choice((1.0, 1.0, 3.0)),
        slo=rng.choice(tuple(SLO_FACTORS)),
        is_adaptive=rng.choice((False, True)),
    )
