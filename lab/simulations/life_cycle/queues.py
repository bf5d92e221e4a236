"""The two queues in Redis: Trimtab's own, through its real scripts, and BullMQ's keys."""

from collections.abc import Sequence
from typing import Protocol

from lab.simulations.life_cycle.cluster import KEY
from lab.simulations.life_cycle.redis import Redis
from trimtab import RequestQueue
from trimtab.contract import Keys
from trimtab.queue import protocol as wire
from trimtab.queue.job import Job

BULLMQ_QUEUE = "q"
DELAYED_SCORES_PER_MS = 0x1000
LEASE_SECONDS = 120.0
"""Longer than any job, because nothing renews a lease."""


class Queue(Protocol):
    """Jobs by their IDs, and the workers that take them."""

    def add(self, job: str, kind: str, due_at: float) -> None:
        """Add a job of one of `JOB_KINDS`. Only BullMQ tells them apart."""

    def take(self, most: int) -> list[str]:
        """Start as many jobs as the limit allows."""

    def complete(self, jobs: Sequence[str]) -> None:
        """End running jobs."""

    def read_limit(self) -> int | None:
        """Return the stored limit, if there is one."""


class OwnQueue:
    """Runs the scripts without the client's lease renewer, whose thread and helper process need real time."""

    def __init__(self, redis: Redis) -> None:
        self._client = redis.client
        self._queue = RequestQueue(KEY, redis.clients_url, lease_seconds=LEASE_SECONDS, lease_helper=False)
        self._running: dict[str, Job] = {}

    def add(self, job: str, kind: str, due_at: float) -> None:  # noqa: ARG002 - part of the interface
        """Enqueue a job."""
        self._queue.enqueue(b"", id=job)

    def take(self, most: int) -> list[str]:
        """Lease as many jobs as the limit allows."""
        jobs = {job.id: job for job in self._step(most, [])}
        self._running |= jobs
        return list(jobs)

    def complete(self, jobs: Sequence[str]) -> None:
        """Store the jobs' results."""
        self._step(0, [wire.completion(self._running.pop(job), b"") for job in jobs])

    def read_limit(self) -> int | None:
        """Return the limit, unless it has expired."""
        return _parse_limit(self._client.get(Keys(KEY).limit))

    def close(self) -> None:
        """Close the connections."""
        self._queue.close()

    def _step(self, take: int, settlements: Sequence[wire.Settlement]) -> list[Job]:
        arguments = self._queue.protocol.next(take, settlements)
        return wire.parse_jobs(self._queue._run_script(wire.script("next"), arguments))  # noqa: SLF001 - see the class


class BullMq:
    """Writes the keys as BullMQ's scripts do. Version 5 keeps a paused queue's jobs in another list, and 6 does not."""

    def __init__(self, redis: Redis, version: int) -> None:
        self._client = redis.client
        self._version = version
        self._meta = _bullmq_key("meta")
        self._client.hset(self._meta, "version", f"bullmq:{version}.30.0")
        self.is_paused = False

    def add(self, job: str, kind: str, due_at: float) -> None:
        """Add a job to the list or the sorted set of its kind."""
        if kind:
            score = int(1000 * due_at) * DELAYED_SCORES_PER_MS if kind == "delayed" else int(job)
            self._client.zadd(_bullmq_key(kind), {job: score})
        else:
            self._client.lpush(self._waiting_key(), job)

    def promote(self, job: str) -> None:
        """Move a delayed job to the waiting ones, as a worker does even under a limit of 0."""
        self._client.zrem(_bullmq_key("delayed"), job)
        self._client.lpush(self._waiting_key(), job)

    def take(self, most: int) -> list[str]:
        """Move jobs to the active list, as far as the global concurrency allows."""
        limit = self.read_limit()
        if limit is not None:
            most = min(most, limit - self._client.llen(_bullmq_key("active")))
        if most <= 0 or self.is_paused:
            return []
        jobs: list[str] = self._client.rpop(_bullmq_key("wait"), most) or []
        jobs += [job for job, _ in self._client.zpopmin(_bullmq_key("prioritized"), most - len(jobs))]
        if jobs:
            self._client.lpush(_bullmq_key("active"), *jobs)
        return jobs

    def complete(self, jobs: Sequence[str]) -> None:
        """Remove jobs from the active list."""
        for job in jobs:
            self._client.lrem(_bullmq_key("active"), 1, job)

    def read_limit(self) -> int | None:
        """Return the global concurrency, which never expires."""
        return _parse_limit(self._client.hget(self._meta, "concurrency"))

    def set_limit(self, limit: int) -> None:
        """Do what `Queue.setGlobalConcurrency` does."""
        self._client.hset(self._meta, "concurrency", limit)

    def set_paused(self, *, is_paused: bool) -> None:
        """Pause or resume the queue."""
        before = self._waiting_key()
        self.is_paused = is_paused
        if before != self._waiting_key() and self._client.exists(before):
            self._client.rename(before, self._waiting_key())
        if is_paused:
            self._client.hset(self._meta, "paused", 1)
        else:
            self._client.hdel(self._meta, "paused")

    def _waiting_key(self) -> str:
        has_paused_list = self._version == 5
        return _bullmq_key("paused" if self.is_paused and has_paused_list else "wait")


def _bullmq_key(name: str) -> str:
    return f"bull:{BULLMQ_QUEUE}:{name}"


def _parse_limit(text: str | None) -> int | None:
    return None if text is None else int(text)
